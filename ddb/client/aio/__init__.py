"""The client for asyncio, written by hand. `bin/blocking_client.py` generates the blocking one from these files.

A client is built in four layers, and each class extends the one before it. Read them in this order:

- operations.py: `Operations` builds requests and reads replies.
- leases.py: `LeaseOwner` adds leases.
- core.py: `Core` adds sessions/, outages/ and watches.
- client.py: `Client` adds pipelines, transactions and the recipes: locks/, queues/, views/ and replicated/.

recipe.py has the base class of the recipes, and recipe_support.py lists what they may use of the client.
"""
