"""Waiting and background work, which the two clients do differently.

threads.py serves the blocking client, and aio.py the one for asyncio. Both define the same names, so that the code in
client/aio/ can be translated word by word into that of generated/. owner.py lets both clients notice a fork.
uwsgi.py knows which threads can work under that web server.
"""
