"""A server as a process: all that it takes from the operating system.

Begin with operating_system.py: clocks, randomness, disk, network and threads, all of which the simulator replaces.
parent.py ends a server with the program that started it. standard_error.py logs without ever blocking. unix_only.py
refuses to start on Windows. own_code.py keeps the code of a server or a long command while ddb is replaced.
systemd.py reports that a server is ready, and what it is doing.
"""
