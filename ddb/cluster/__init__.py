"""The cluster decides who belongs, and knows no keys. Begin with cluster.py, which lists the other files."""
