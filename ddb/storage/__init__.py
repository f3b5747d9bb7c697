"""A node's files: the data directory, the log and the snapshot."""
