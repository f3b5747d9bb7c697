"""Seeded programs that use the real asyncio client under random faults, on simulated time.

    python -m tests.tools.sim.programs --seed 1 --seeds 100 --jobs 2

A seed chooses a workload, the lasting conditions of the network and the disks, and the faults. The invariants are what
docs/client.md and docs/recipes.md promise. Read in this order:

- run.py         one run, from its seed to its verdict
- faults.py      the conditions and faults, and for how long each may keep a client from being served
- program.py     a program: it repeats a step, is cancelled, closes its client, and holds each call to its timeout
- keys.py        workloads of writes, pipelines, transactions, watches and replicated objects
- recipes.py     workloads of locks, semaphores, elections, barriers and queues
- expiry.py      the workload of keys that expire; it and the next six run with `--workload`
- views.py       the workload of views
- jobs.py        the workload of jobs that run once in each period
- twins.py       the workload of clients with and without `fail_fast`, on links whose delay changes
- frozen.py      the workload of lock holders that are frozen, and pass no guard
- queues/        the workload of queues whose work fails
- mixed/         the workload of several features at once, beside an operator
- fixed_bugs.py  bugs that the client once had, and a seed that finds each
"""
