"""Who belongs to the cluster. Nothing here knows keys. Begin with cluster.py, which lists the other files."""
