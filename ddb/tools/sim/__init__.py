"""The simulator: the production code of a whole cluster in one thread, with faults drawn from a seed.

Begin with run.py. cluster.py builds the nodes on the stand-ins of host.py, clock.py, network.py, server.py and disk.py.
clients.py sends requests, faults.py breaks things, and invariants.py checks Raft's rules after every step.
"""
