"""A cluster on this machine, for `ddb up` and `ddb.testing`.

local_cluster.py starts a registry and several nodes, and up.py is `ddb up`. faults_and_restarts.py breaks nodes for the
dashboard, and restarts those that were killed.
"""
