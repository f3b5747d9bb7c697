"""Deterministic simulation: unchanged Python programs on virtual time. It knows nothing of Raft.

A run of a program differs from the last one for four reasons: the order of its threads, the clock, the network, and
random numbers. This package replaces all four, so that a run depends only on the program and on a seed. Read the files
in this order:

    scheduler.py     the list of events, and the baton that lets one thread run at a time
    threads.py       locks and threads, on which Python builds conditions, queues and pools
    clocks.py        the time
    randomness.py    random numbers, and the order of sets
    connections.py   TCP, as the operating system sees it
    sockets.py       the same, as Python's `socket` and `select` show it
    program.py       compiles the program with a hook before each statement
    probes.py        adds calls where a thread ends, and in the conditions that it waits for
    activity.py      takes notes from those calls
    loops.py         lets time pass in a loop that never waits
    process.py       one running copy of the program, which can be frozen and killed
    files.py         takes the files away from a killed process
    unsimulated.py   notices all else
    watchdog.py      ends a run that stands still
    breakpoints.py   skips `breakpoint()`
    debugger.py      or opens pdb there
    worker.py        puts these parts in place, and gives each run a fresh copy of them
    simulator.py     the way in: starts a worker, and sends it jobs

docs/course/checker.md explains the idea.
"""
