"""The service answers the requests of clients.

Begin with handlers.py, which names the handler of each operation. authentication.py finds out who asks. reading.py,
writing.py and watchers.py serve keys. administration.py, status.py, metrics.py and surveys.py serve operators.
"""
