"""The commands that read and write keys.

data.py has `get`, `put` and the like. changes.py shows what has changed, and undo.py and revert.py take that back.
"""
