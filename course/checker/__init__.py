"""The parts that scenarios are made of. The scenarios are in course/rules, and course/runners runs them.

What a scenario is, and what it leaves:

    scenario.py          its rule, its record and its failure
    story.py             its steps in sentences
    logs.py              the nodes' logs at each step
    output.py            what the processes print

Finding the cause of a failure:

    inspected.py         notices malformed messages
    traffic.py           sums up the messages that repeat during a stall
    differences.py       says where two JSON values differ
    source.py            reads the program's text for the next two
    tasks.py             names the method that the student should write next
    slips.py             finds slips in Python that raise no exception
    threads.py           says where each thread waits, or how it ended
    restarts.py          shows what a restart did to a node's files

Where the program runs:

    processes.py         starts, asks, freezes and kills its processes. Begin here
    machine.py           real processes, which launch.py starts
    virtual_machine.py   simulated ones
    network.py           a network that can be cut
    disk.py              a disk that can lose its power
    interleaving.py      threads that pause between their statements

One real node, whose peers the check plays:

    peers.py             all that the next five share
    bully_peers.py       the messages of version 3.0
    raft_peers.py        votes and appends, with the fields in raft_messages.py
    snapshot_peers.py    snapshots
    member_peers.py      changes of membership
    gaps.py              messages that arrive while a thread is without its lock
    contact.py           whether the node, as leader, was entitled to step down

A whole cluster:

    cluster.py           as its clients see it
    clients.py           several clients at the same time
    history.py           judges whether their answers are linearizable
    load.py              clients that never leave the leader idle
"""
