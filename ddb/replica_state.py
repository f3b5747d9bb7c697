"""What one member knows of its cluster and its disks. It knows no keys."""

from ddb.replica import Replica

ReplicaState = Replica
