"""Locks, and what is built like one.

Begin with locks.py, which also has semaphores and elections. holds.py tracks who holds one. barriers.py has barriers,
and once.py runs a job once per period.
"""
