"""TLS and certificates: how machines and programs prove who they are.

Begin with joining.py, which says how a machine gets its certificate. certificates.py creates certificates, tls.py uses
them, and credentials.py is the file that a program gets. The rights of users are in state/rights.py.
"""
