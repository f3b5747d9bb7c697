"""The state of actor.py, as module globals. Other threads than the actor use only `mailbox`."""

import queue

mailbox = queue.Queue()  # functions for the actor to call, each with its arguments
raft = None
directory = None
addresses = {}  # by name
clients = {}  # by the identity of an entry: the client that waits for it
replies = []  # these leave after the next save, each with its queue
election_timer = None
election_id = None  # tells the current timer from cancelled ones
