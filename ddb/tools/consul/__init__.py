"""`ddb consul`: an HTTP server, the *gateway*, that offers Consul's key/value API on a ddb cluster (docs/consul.md).

The gateway is an ordinary client of the cluster. It has no state of its own, so several can serve one cluster, and any
of them may be killed at any moment. A request takes this path:

- server.py reads it from a connection, and checks its host, origin and token.
- api.py finds out what it asks for, with the help of formats.py, and builds the response.
- queries.py answers a read, and holds a blocking query until something changes.
- verbs.py runs a write or a transaction.
- sessions.py creates, renews and ends sessions.
- layout.py says which ddb keys hold all that.

gateway.py puts the parts together.
"""
