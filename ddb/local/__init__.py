"""Servers as child processes of a program.

embedded.py is `ddb.start_node` and `ddb.start_registry`, and node_options.py turns their keywords into flags. child.py
runs one server.
"""
