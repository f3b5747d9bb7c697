"""Building blocks for scenarios. The scenarios themselves are in course/rules, and course/runners runs them.

A scenario and its results:

    scenario.py          the rule, record and failure report of a scenario
    story.py             the story: a scenario's steps, in plain sentences
    logs.py              the nodes' logs at each step
    output.py            the output of the processes

Finding the cause of a failure:

    inspected.py         detects malformed messages
    traffic.py           summarizes the messages that repeat during a stall
    differences.py       describes how two JSON values differ
    source.py            parses the program's source for tasks.py and slips.py
    tasks.py             names the method that the student should write next
    slips.py             finds Python mistakes that don't raise an exception
    threads.py           reports where each thread is waiting, or how it exited
    restarts.py          shows what a restart did to a node's files

Running the program:

    processes.py         starts, queries, freezes and kills the program's processes (read this first)
    machine.py           runs real processes, through launch.py
    virtual_machine.py   runs simulated processes
    network.py           a network that can be partitioned
    disk.py              a disk that can lose power
    interleaving.py      pauses threads between statements

Testing one real node against fake peers, which the checker impersonates:

    peers.py             the base class for all fake peers
    bully_peers.py       the protocol of version 3.0
    raft_peers.py        votes and appends, whose fields are defined in raft_messages.py
    snapshot_peers.py    snapshots
    member_peers.py      membership changes
    gaps.py              delivers messages while a thread is not holding its lock
    contact.py           tracks whether the node was allowed to step down as leader

Testing a whole cluster:

    cluster.py           the cluster as its clients see it
    clients.py           concurrent clients
    trials.py            random steps, compared with a model
    history.py           checks that the clients' history is linearizable
    load.py              clients that keep the leader busy
"""
