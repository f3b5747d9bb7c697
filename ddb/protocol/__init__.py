"""The vocabulary that clients, nodes and the registry share.

Begin with operations.py, which lists what a client may ask for. messages.py has the messages between members, and
codec.py turns those into bytes. foreign_fields.py spots fields that were meant for another database. waiter.py
describes how a request waits for its reply.
"""
