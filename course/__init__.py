"""The programs of the course, and the tools that go with them. The course begins in docs/course/README.md.

The programs are v1_0.py to v3_5.py. Each stands alone. The other files here are commands:

    check.py      checks a program            skeleton.py   makes the file in which you write Raft
    play.py       steps through a cluster     hint.py       gives hints for it
    network.py    cuts a real cluster apart   bug.py        makes a copy with a bug to find
    split.py      shows a split vote          handout.py    copies the course without its solutions
    nc.py         stands in for `nc`          __main__.py   guides you through the course with these tools

speedup.py is no command. It has the solution of the stage `speed`, for the last hint.
discoveries.py lists the rules that students discover, with their hints.
interpreter.py names Python in the commands that the course prints.
threads/ has the three broken programs of the chapter on threads.

Each package imports only from those before it in this list, and has a map of its own in its __init__.py:

    simulation/   runs unchanged Python programs on virtual time
    checker/      what scenarios are made of: processes, a network, a disk, fake peers and a story
    schedules/    a whole cluster under random faults
    measuring/    the time, messages and fsyncs that a cluster needs
    rules/        the scenarios, one for each rule
    runners/      chooses scenarios, and runs them against a program
    reporting/    prints the results
    recording/    records a run, and draws it as a page
    player/       lets you control a run from that page
    intro/        records "Raft in five minutes". It is also a command
    solutions/    the sample solutions, which the guide shows after a task passes
    guide/        shows the next task, and checks it after each save

Each `python3 -m course.X` reads this file first, so older Pythons must understand it.
"""

import sys

if sys.platform == "win32":
    sys.exit("On Windows, the course needs WSL: install it with `wsl --install`, and run this there.")
if sys.version_info < (3, 15):
    sys.exit(f"The course needs Python 3.15 or later, and this is {sys.version.split()[0]}: get one at python.org.")
