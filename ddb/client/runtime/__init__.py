"""Waiting and background work, which the two clients do differently.

threads.py serves the blocking client, and aio.py the one for asyncio. Both have the same names, so that the code in
client/aio/ can be turned into that of generated/ word by word.
"""
