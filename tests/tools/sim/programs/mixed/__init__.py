"""The workload in which programs use several features at once, beside an operator who runs the real commands.

The invariants are those of docs/guarantees.md, less what the operator has explicitly removed or brought back.

- workload.py   chooses the features of a run, and kills a program
- operator.py   deletes, undoes, exports, backs up, imports and revokes
- history.py    every change of a key, with the command that made it
- feature.py    the base class of the next four, each of which has the programs' steps and their invariants
- queues.py     a queue, and the results of its workers
- holds.py      locks, elections, semaphores, parties and jobs
- keys.py       settings, keys that expire, and keys with a lease
- objects.py    a counter and a replicated object
- planted.py    the bugs that this workload must find
"""
