"""Prints the results of `python3 -m course.check`. Begin at text.py.

text.py       a line for each stage, the failure, and what to do next
briefs.py     each task in two or three sentences
ending.py     the message for a student who has finished Raft
table.py      the figures of the stage `speed`
progress.py   the line that changes on a terminal while the check runs
outputs.py    shows what the program printed, and keeps its files
grading.py    the report of `--json`, and the exit code
"""
