"""A node's files: the data directory, the log and the snapshot.

Begin with log.py; log_record.py has its format, and group_commit.py lets many saves share one fsync. sqlite_snapshot.py
is the snapshot file, and memtable.py holds the rows that are not in it yet. store.py, one folder up, joins these two,
and range_scan.py merges them for a scan.
"""
