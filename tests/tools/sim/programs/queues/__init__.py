"""The workload of queues whose work fails.

- workload.py   producers, workers and an operator, and what they may be told
- workers.py    the same with `work`, time limits and stops
- model.py      the state in which each item must be after each entry of the log
- planted.py    the bugs that the workload must find
"""
