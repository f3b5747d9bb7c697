"""How a request reaches a node, and another node if that fails.

Begin with failover.py, which decides without I/O where a request goes and when it is sent again. Its parts are:

- steps.py, call_state.py: what a call yields, and what it remembers.
- servers.py, routing.py, probes.py: what the client knows of the nodes, which one it tries, and how it finds more.
- known_cluster.py, availability.py: which cluster is the client's, and whether that cluster works.
- attempts.py, timeouts.py: what an attempt sends, and how long it waits.
- final_error.py: the error that a failed call reports.
- deadlines.py, abandoned_writes.py: why a write that was given up can't be applied later.
- pipelines.py: several calls that must keep their order.

connections.py (threads) and aio_connections.py (asyncio) send the bytes. They open connections with connecting.py,
dns.py, tls.py and handshake.py.
"""
