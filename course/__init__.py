"""The programs of the course, and the tools that go with them. The course begins in docs/course/README.md.

Each `python3 -m course.X` reads this file first, so older Pythons must understand it.
"""

import sys

if sys.platform == "win32":
    sys.exit("On Windows, the course needs WSL: install it with `wsl --install`, and run this there.")
if sys.version_info < (3, 11):
    sys.exit(f"The course needs Python 3.11 or later, and this is {sys.version.split()[0]}: get one at python.org.")
