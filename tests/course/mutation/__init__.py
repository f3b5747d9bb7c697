"""Mutation testing for the course: make one mistake at a time in a sample solution, and see whether the check fails.

`bin/test -e course-mutation` runs it. The hand-written mistakes are in tests/course/mutants.py.
"""
