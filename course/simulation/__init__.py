"""Deterministic simulation: runs unmodified Python programs in virtual time. It knows nothing about Raft.

Two runs of a program can differ for four reasons: thread scheduling, the clock, the network, and random numbers. This
package replaces all four, so that a run depends only on the program and a seed. Read the files in this order:

    scheduler.py     the event queue, and the scheduler that runs one thread at a time
    threads.py       locks and threads, on which Python builds conditions, queues and pools
    clocks.py        virtual clocks
    randomness.py    random numbers, and the iteration order of sets
    connections.py   TCP at the operating system level
    sockets.py       Python's `socket` and `select` on top of those connections
    program.py       compiles the program with a hook before each statement
    probes.py        instruments thread functions and the conditions that they wait for
    activity.py      records what those probes report
    loops.py         advances the clock in a loop that never waits
    process.py       one running copy of the program, which can be frozen and killed
    files.py         closes the files of a killed process
    unsimulated.py   detects features that can't be simulated
    watchdog.py      aborts a run that has hung
    breakpoints.py   skips `breakpoint()` when there is no debugger
    debugger.py      opens pdb at `breakpoint()`
    worker.py        installs all these parts, and gives each run a fresh copy of them
    simulator.py     the entry point, which starts a worker and sends it jobs

docs/course/internals.md explains the idea.
"""
