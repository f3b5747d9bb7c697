"""The replicated state machine: what the commands of the log do to keys, sessions, leases and users.

Begin with kv.py, which applies a command (protocol/commands.py). Everything here is deterministic, so all members
compute the same state from the same log. table.py is the interface to the data, conditions.py tests it, and queries.py
reads it.
"""
