"""Sockets: the event loop, the server for clients, and the connections between members.

Begin with loop.py, then server.py. client_connection.py reads requests as frames, lines or HTTP (dialects.py,
http.py, http_api.py), and responders.py answers them. peers.py connects the members to each other.
"""
