"""The path of a write and of a read through one member.

Begin with writes.py and reads.py. replica.py joins them to Raft, the disk and the state machine. replica_state.py holds
what all three know about the leader and the disks. digests.py notices when the data of two members differ.
narrator.py explains elections and changes of membership in the log.

This file imports nothing, so that cluster/ can use replica_state.py without loading any code for keys.
"""
