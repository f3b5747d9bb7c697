"""Fragments of messages that programs match. Never change one, or remove it from its message.

Released clients, nodes and users' scripts search for these words, and data directories contain some of them. The rest
of such a message can be reworded, unless the state machine stores it (state/kv.py). New code should check an error's
code or fields instead.
"""

from typing import Final

# In errors from a node.
NO_OPERATION: Final = "There is no operation"  # at the start, followed by the quoted name
ONLY_ENCRYPTED: Final = "takes only encrypted connections"
WAITS_TO_JOIN: Final = "waits to join"
OTHER_NODE: Final = "Node id mismatch"  # at the start, when a peer wanted to reach a different node
UPGRADE: Final = "`ddb upgrade`"  # in every error that rejects a request as too new for the cluster
TRY_AGAIN: Final = "; try again"  # a pipeline cuts the message here, because rerunning it would not help

# In errors from the state machine.
NOT_AN_INTEGER: Final = "not an integer"
LEASE_GRANT: Final = "lease_grant"

# In the registry's error for an operation that only nodes support.
OP_MUST_BE: Final = "`op` must be"  # at the start
REFUSED_BY_REGISTRY: Final = "because this is the registry"

# At the start of the client's Unreachable error.
NO_SERVER: Final = "No server answered: "

# Why a connection ended.
UNKNOWN_AUTHORITY: Final = "it rejected this machine's certificate, which is from a different authority"
MAY_HAVE_MOVED: Final = "if the node has moved, start the other members instead"
CLOSED_HERE: Final = "closed here"
CLOSED_BY_PEER: Final = "closed by the other side"

# In log lines.
LISTENING_ON: Final = "listening on"  # followed by the address
REGISTERED: Final = "Registered node %s at IP %s"
STARTED: Final = "process %d has started at %s and "

# At the start of why.txt, in set-aside data that may be the only copy of a write.
LOST: Final = "Acknowledged writes may be lost."
WIPED: Final = "The data directory was deleted or replaced while its node ran."
