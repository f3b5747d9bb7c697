"""Mechanical mutation testing: make one small change to ddb at a time, and see whether a quick test fails.

`bin/test -e mutation` runs it. The hand-written bugs that CI plants are in tests/mutants/.
tests/course/mutation/ applies the same operators, and those of slips.py, to the course's sample solutions.

mutmut and cosmic-ray have no operator that deletes a statement, and a forgotten fsync is the bug that matters most here.
"""
