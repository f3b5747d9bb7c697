"""How nodes find each other through the registry (registry.py).

Begin with registration.py, the node's side: it says where it is, and learns where the others are. founder_grant.py lets
exactly one node found the cluster. secured_registry.py adds certificates and join codes to the registry.
"""
