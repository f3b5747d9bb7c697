"""The work behind the commands of an administrator.

Begin with cluster_status.py, which asks all members for their state. doctor.py checks the answers for problems, and
recovery.py creates a new cluster from a backup or from one node's data.
"""
