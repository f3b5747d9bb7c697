"""Random schedules: runs a whole cluster of the program in the simulation, with faults chosen by a seed.

A run is determined by the program, a seed and a list of actions. Only chance.py generates actions. The other modules
execute the actions that they are given, so a list can be replayed, shortened, or written by hand.

    actions.py          defines the actions that can be applied to a cluster, as plain data
    traps.py            holds the actions that are waiting for a thread or a message
    chance.py           chooses actions at random
    cluster.py          executes the actions, using the next three modules
    messages.py         delivers messages, and drops, delays or duplicates some of them
    pauses.py           pauses threads between two statements
    clients.py          sends reads and writes, and checks the replies
    invariants.py       checks the nodes' messages against Raft's invariants
    entries.py          checks the log entries in those messages
    configurations.py   tracks the members at each entry, and checks membership changes
    guarantees.py       states the guarantees that these checks enforce
    trace.py            records everything that happens
    run.py              performs one run: startup, faults and recovery
    search.py           tries one seed after another
    shrinking.py        removes unnecessary actions from a failing run
    telling.py          turns a run into a short story
"""
