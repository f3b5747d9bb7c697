"""The engine keeps this member's data: it opens the files of storage/, and runs the work in the background.

Begin with engine.py. checkpoints.py writes the snapshot, and snapshot_transfer.py sends it to a member that lags.
lease_expiry.py ends leases, disk_space.py handles a full disk, and migration.py converts the files of 4.0.0.
"""
