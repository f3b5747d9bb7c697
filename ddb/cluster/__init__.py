"""Membership: which nodes belong to the cluster, and which of them vote. Nothing here knows about keys.

Begin with cluster.py, which routes events to the other files. founding.py starts a cluster, and admission.py lets a
node in. voters.py decides who should vote, and autopilot.py carries that out.
"""
