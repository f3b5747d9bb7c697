"""How nodes find each other through the registry (registry.py).

Begin with registration.py, the node's side: it says where it is, and learns where the others are. founder_grant.py lets
exactly one node found the cluster. secured_registry.py adds certificates and join codes to the registry.

registry_process.py starts the registry. registered_node.py defines an entry in its list, and gatekeeper.py keeps clones
and other clusters off that list. registry_requests.py answers the requests that aren't about the list.
"""
