"""The vocabulary that clients, nodes and the registry share.

Begin with operations.py, which lists what a client may ask for, and fields.py. words.py reads the requests that a
person types, and help.py explains them. unknown_fields.py decides about a field that an operation does not have, with
the guesses of spelling.py and foreign_fields.py. hints.py has the advice for habits from etcd and Redis.

commands.py turns a request into a command of the log, and grammar.py lists those. messages.py has the messages between
members, and codec.py turns those into bytes. waiter.py describes how a request waits for its reply, and request_size.py
says how large it is. queue_keys.py, recipe_lines.py and job_records.py lay out the keys of queues, locks and jobs.
"""
