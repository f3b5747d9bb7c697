"""The client for asyncio, written by hand. `bin/blocking_client.py` generates the blocking one from these files.

A client is built in four layers, and each class extends the one before it. Read them in this order:

- operations.py: `Operations` builds requests and reads replies.
- leases.py: `LeaseOwner` adds leases.
- core.py: `Core` adds sessions (sessions.py, session_pool.py) and watches.
- client.py: `Client` adds pipelines, transactions and recipes (locks.py, barriers.py, queues.py, replicated.py).

recipe.py and holds.py have the base classes of the recipes.
"""
