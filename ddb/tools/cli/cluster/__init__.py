"""The commands that start, inspect, repair and test a cluster. Begin with cluster.py."""
