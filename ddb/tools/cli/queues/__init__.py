"""`ddb queue`. Begin with queues.py. queue_worker.py runs a command for each item."""
