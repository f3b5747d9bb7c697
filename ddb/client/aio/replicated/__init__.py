"""Replicated objects.

Begin with replicated.py. replicated_log.py stores the calls, and replicated_follower.py applies them to the local copy.
"""
