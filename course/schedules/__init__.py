"""Random schedules: a whole cluster of the program in the simulation, under faults that a seed chooses.

A run is a function of the program, a seed and a list of actions. Only chance.py invents actions. All other parts carry
out what they are given, so a list can be replayed, shortened, or written by hand.

    actions.py          all that can be done to a cluster, as plain data
    traps.py            keeps those actions that wait for a thread or a message
    chance.py           chooses actions at random
    cluster.py          carries them out, with the help of the next three
    messages.py         carries the messages, and loses, delays or repeats some
    pauses.py           pauses threads between two statements
    clients.py          writes and reads, and judges the answers
    invariants.py       judges the messages of the nodes
    entries.py          judges the entries in them
    configurations.py   knows the members at each entry, and judges their changes
    guarantees.py       the words for all that the judges ask for
    trace.py            keeps all that happens
    run.py              one run: the start, the faults, and the calm after them
    search.py           tries seed after seed
    shrinking.py        removes the needless actions from a run that fails
    telling.py          makes a short story of it
"""
