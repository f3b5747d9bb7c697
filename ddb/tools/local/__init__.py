"""Servers as child processes on this machine.

Begin with child.py, which runs one server. local_cluster.py starts a registry and several nodes, and up.py is `ddb up`.
embedded.py is `ddb.start_node` and `ddb.start_registry`. faults_and_restarts.py breaks nodes for the dashboard, and
restarts those that were killed.
"""
