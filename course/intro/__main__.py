"""Re-record the introduction and write docs/course/intro.html. To read it, open that file in a browser.

python3 -m course.intro
"""

import sys

from course.interpreter import with_python
from course.intro.build import build
from course.intro.scene import FalseCaption
from course.intro.story import CHAPTERS
from course.player.server import INTRO
from course.player.sources import intro_sources


def main(arguments: list[str]) -> int:
    """Write the page, unless a caption is false. Returns the exit code."""
    if arguments:
        print(with_python(__doc__))
        return 2
    try:
        INTRO.write_text(build(CHAPTERS, intro_sources()), encoding="utf-8")
    except (FalseCaption, OSError) as error:
        print(error)
        return 1
    print(f"Wrote {INTRO}.")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
