"""Facts for operators: how old a key is, since when a lock is held, and how queues and jobs fare.

Each node derives this from the changes that it applies. No decision of the state machine depends on it, so it needs no
feature level, and it covers the clients of all releases. Begin with activity.py.
"""
