"""The broken programs of docs/course/threads.md: increment.py, deadlock.py and wakeup.py. Each stands alone."""
