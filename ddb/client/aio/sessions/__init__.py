"""Writes that take effect exactly once.

numbering.py gives each write its sequence number. sessions.py is a program's own session, and session_pool.py has those
that the client opens by itself.
"""
