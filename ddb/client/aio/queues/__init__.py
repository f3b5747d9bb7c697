"""Work queues.

Begin with queues.py. queue_line.py finds the next item, queue_attempt.py claims it and reports how the work went, and
queue_worker.py repeats that for a handler.
"""
