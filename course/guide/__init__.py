"""The parts of `python3 -m course`, which shows the next task and checks it after each save. Begin at loop.py.

    exercises.py    the tasks and hints of the chapters' exercises
    lessons.py      those exercises and the Raft stages, in order
    workspace.py    the student's files and progress
    checkpoints.py  copies of their Raft from the start of each step
    reset.py        returns to such a copy or to a template, and keeps a backup
    files.py        writes a file completely or not at all
    watching.py     notices a save
    checking.py     runs the checker, starting with the last failure
    background.py   does that in a process that can be cancelled
    browser.py      opens a page of course.play
    terminal.py     reads keys and draws the screen
    screens.py      the text on it
    excerpt.py      the part of a failure's story that fits there
    solutions.py    the screen with sample solutions
    folding.py      fits their code into its width
    loop.py         responds to keys, saves and verdicts

The guide judges nothing itself: a lesson is finished when it passes the scenarios that `course.check` runs.
"""
