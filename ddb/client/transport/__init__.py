"""How a request reaches a node, and another node if that fails.

Begin with failover.py, which decides without I/O where a request goes and when it is sent again. It relies on what
servers.py has learnt about the cluster. connections.py (threads) and aio_connections.py (asyncio) send the bytes.
"""
