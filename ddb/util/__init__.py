"""Small helpers that know nothing about the database.

clock.py measures durations, histogram.py counts them for the metrics, paths.py expands `~`, plural.py writes "1 key"
and "2 keys", and text.py reads files as editors save them. ranges.py parses numbers and times, and durations.py
formats times. table.py aligns output, and terminal.py colours and escapes it. system.py tells whether this is Unix, and
version.py has the version of ddb.
"""
