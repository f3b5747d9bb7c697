"""The rules that the checker tests. Each public function in these files is the scenario for one rule.

The first line of a scenario's docstring is the rule, with its section of the Raft paper
(https://raft.github.io/raft.pdf). A second paragraph explains what goes wrong without the rule. If the rule protects
one of the five safety properties in the paper's Figure 3, that paragraph names it. The type of the scenario's argument
determines which processes it runs on.

The stages are voting.py, appending.py, committing.py, saving.py, reading.py, sessions.py, snapshots.py and members.py.
The stage `speed` has group_commit.py, and the table of budgets in speed.py.

    majorities.py   the rules of version 3.0
    later_reading.py  `reading` together with snapshots and members
    partitions.py   whole clusters on an unreliable network
    promises.py     what each version promises its clients
    threads.py      the exercises on threads, and the lock of version 1.0
    extensions.py   the exercise at the end of each chapter
    builds.py       a random run of each of those exercises
    schedules.py    the random schedules
    probes.py       questions that decide how a program is checked
"""
