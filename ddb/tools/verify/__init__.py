"""The linearizability checker, and `ddb verify`, which uses it on a running cluster.

Begin with checker.py. It takes a history of calls (history.py), and searches for an order (search.py) in which each
reply is right (specification.py). run.py records such a history.
"""
