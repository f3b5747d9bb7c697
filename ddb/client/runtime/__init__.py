"""Waiting and background work, which the two clients do differently.

threads.py serves the blocking client, and aio.py the one for asyncio. Both define the same names, so that the code in
client/aio/ can be translated word by word into that of generated/. owner.py lets both clients notice a fork.
runner.py and aio_runner.py are such a pair, too, and interrupt a worker's function. stop_signals.py tells it to stop.
uwsgi.py knows which threads can work under that web server.
"""
