"""Local copies of a range of keys. view.py answers reads, and view_follower.py keeps the copy current."""
