"""The captions of the introduction, by chapter. Explain each term before you use it, and back each claim by a fact."""

from course.intro.captions import Caption, Message, State
from course.player.moves import Move

ALL = "n1 n2 n3"
NOW = 0.0005  # a move comes just after the previous caption's last moment

ONE_SERVER = [
    Caption(
        "How can three computers keep the same data when any of them may crash? "
        "*Raft* is a set of rules for that. Let’s watch it work.",
        [State(ALL)],
    ),
    Caption(
        "Start with one *server*, n1: a computer that stores data. A *client*, such as an app, asks it to store "
        "the name of a town. That’s a *write*.",
        [Message("client", "write Oslo", "n1"), Message("n1", "ok", "client"), State("n1", town="Oslo")],
        moves=[Move(NOW, "write", "n1")],
        scene="intro-server",
        shows="client town",
    ),
    Caption(
        "The client wants to read it back, but the server crashes. Nobody answers. "
        "If its disk is broken too, the data is gone forever.",
        [Message("client", "read", "n1", "lost"), State("n1", life="dead")],
        moves=[Move(NOW, "read", "n1"), Move(0.008, "kill", "n1")],
        scene="intro-server",
        shows="client",
        focus="n1",
    ),
    Caption(
        "So let’s start over with three servers, called *nodes*. Each keeps a copy, so they must agree on "
        "the writes and their order. That’s called *consensus*.",
        [State(ALL, log="")],
    ),
]

ELECTION = [
    Caption(
        "Raft lets one node, the *leader*, decide the order. The others are *followers*. "
        "At first there is no leader, so they need to elect one.",
        [State(ALL, role="follower")],
        adds="roles",
    ),
    Caption(
        "Each follower waits to hear from a leader. The shrinking ring is its *election timer*. "
        "The timers differ, so one usually runs out first.",
        [State(ALL, role="follower")],
        lasts_s=0.75,
        shows="timers",
    ),
    Caption(
        "n3’s timer runs out. It becomes a *candidate* for leader and votes for itself. "
        "Each election starts a new numbered period, called a *term*.",
        [State("n3", role="candidate", term=1, vote="n3"), State("n1 n2", term=0)],
        adds="terms",
        shows="timers votes",
        focus="n3",
    ),
    Caption(
        "n3 asks for votes, and wins. It needed a *majority*: two of the three nodes. "
        "Each node votes only once per term, so a term can’t have two winners.",
        [
            Message("n3", "vote?", "n1 n2"),
            Message("n1 n2", "granted", "n3"),
            State(ALL, term=1, vote="n3"),
            State("n3", role="leader"),
        ],
        shows="votes",
        focus="n3",
    ),
    Caption(
        "The leader keeps sending *heartbeats*, which say “I’m still here” and refill the timers. "
        "We’ll draw only the messages that matter to the story.",
        [Message("n3", "heartbeat", "n1 n2"), State("n1 n2", role="follower")],
        shows="timers",
    ),
]

WRITE = [
    Caption(
        "Each node keeps a *log*: a numbered list with one *entry* per write. "
        "A new leader also adds an empty entry, to mark the start of its term.",
        [State(ALL, log="empty")],
        adds="logs",
        focus="n1:1 n2:1 n3:1",
    ),
    Caption(
        "The client writes Oslo. The leader adds it to its log, but doesn’t answer yet: a single copy isn’t safe.",
        [
            Message("client", "write Oslo", "n3"),
            State("n3", role="leader", log="empty Oslo", committed=1),
            State("n1 n2", log="empty"),
        ],
        moves=[Move(NOW, "write", "n3")],
        adds="client",
        focus="n3:2",
    ),
    Caption(
        "The leader sends the entry to its followers, which save it on disk. This copying is called *replication*.",
        [Message("n3", "entry 2", "n1 n2"), State(ALL, log="empty Oslo", committed=1)],
        focus="n1:2 n2:2",
    ),
    Caption(
        "Once the leader hears that a majority has its new entry, the entry is *committed*: it will never be undone. "
        "Only now does the client get its “ok”.",
        [Message("n1 n2", "accepted", "n3"), State("n3", committed=2), Message("n3", "ok", "client")],
        adds="legend",
        focus="n3:2",
    ),
    Caption(
        "Here is the same write again, with time running from left to right. "
        "The client waits while the entry travels to the followers and their replies come back.",
        [State("n3", committed=2)],
        recaps=3,
    ),
    Caption(
        "The next heartbeat tells the followers that Oslo is committed. All three nodes now agree.",
        [Message("n3", "heartbeat", "n1 n2"), State(ALL, committed=2, town="Oslo")],
        focus="n1:2 n2:2",
    ),
    Caption(
        "The client writes another town, Moss. This time, the copy for n2 gets lost on the way.",
        [
            Message("client", "write Moss", "n3"),
            Message("n3", "entry 3", "n1"),
            Message("n3", "entry 3", "n2", "lost"),
            State("n3", committed=2),
        ],
        moves=[Move(NOW, "write", "n3"), Move(0.038, "drop", "n3", "n2", "append")],
        focus="n2:3",
        question="Will it still succeed?",
    ),
    Caption(
        "n3 and n1 both have Moss, and two of three is a majority. The leader commits it without waiting for n2.",
        [
            Message("n1", "accepted", "n3"),
            Message("n3", "ok", "client"),
            State("n1 n3", log="empty Oslo Moss"),
            State("n3", committed=3),
            State("n2", log="empty Oslo"),
        ],
        focus="n1:3 n3:3",
        answer="Yes",
    ),
]

CRASH = [
    Caption(
        "The leader crashes before it can send Moss to n2 again. Its heartbeats stop, and the timers run down.",
        [State("n3", life="dead", log="empty Oslo Moss"), State("n2", role="follower", log="empty Oslo")],
        moves=[Move(NOW, "kill", "n3")],
        lasts_s=1.0,
        shows="timers",
        focus="n3",
    ),
    Caption(
        "n2’s timer runs out first, so it becomes a candidate in term 2. But its log is missing Moss.",
        [State("n2", role="candidate", term=2, log="empty Oslo"), State("n1", term=1, log="empty Oslo Moss")],
        shows="timers",
        focus="n2 n2:3",
        question="Will n1 vote for n2?",
    ),
    Caption(
        "A node never votes for a candidate whose log is behind its own. "
        "Two of the three have Moss, so no one can win without it.",
        [
            Message("n2", "vote?", "n1"),
            Message("n1", "denied", "n2"),
            State("n1", term=2, vote="nobody", log="empty Oslo Moss"),
            State("n3", life="dead", log="empty Oslo Moss"),
        ],
        shows="timers",
        focus="n1 n1:3",
        answer="No",
    ),
    Caption(
        "Now n1’s timer runs out. Its log is up to date, so n2 votes for it. With its own vote, n1 wins term 3.",
        [
            Message("n1", "vote?", "n2"),
            Message("n2", "granted", "n1"),
            State("n1 n2", term=3, vote="n1"),
            State("n1", role="leader"),
        ],
        shows="timers votes",
        focus="n1",
    ),
    Caption(
        "The new leader finds where n2’s log ends, and sends the rest. Moss survived the crash, as the “ok” promised.",
        [
            Message("n1", "entries 3-4", "n2"),
            Message("n2", "accepted", "n1"),
            State("n1 n2", log="empty Oslo Moss empty", committed=4, town="Moss"),
        ],
        focus="n2:3 n2:4",
    ),
    Caption(
        "n3 restarts as a follower, with the log from its disk. The leader sends it the entry that it missed.",
        [
            Message("n1", "entry 4", "n3"),
            Message("n3", "accepted", "n1"),
            State("n3", role="follower", term=3, log="empty Oslo Moss empty"),
        ],
        moves=[Move(NOW, "start", "n3")],
        focus="n3 n3:4",
    ),
]

PARTITION = [
    Caption(
        "Now the connections fail. n1 is still running, but its messages can’t reach the other nodes. "
        "Such a split is called a *partition*.",
        [Message("n1", "heartbeat", "n2 n3", "lost"), State("n1", role="leader")],
        moves=[Move(NOW, "isolate", "n1")],
        shows="timers",
        focus="n1",
    ),
    Caption(
        "To the others, this looks like a crash, so they elect n3 for term 4. "
        "But n1 hears nothing of that. Now there are two leaders!",
        [
            Message("n3", "vote?", "n2"),
            Message("n2", "granted", "n3"),
            State("n3", role="leader", term=4),
            State("n1", role="leader", term=3),
        ],
        shows="timers",
        focus="n1 n3",
    ),
    Caption(
        "The client can still reach both. It writes Lima to the old leader, n1, which adds it to its log.",
        [Message("client", "write Lima", "n1"), State("n1", role="leader", log="empty Oslo Moss empty Lima")],
        moves=[Move(0.25, "write", "n1")],
        focus="n1 n1:5",
        question="Will this write succeed?",
    ),
    Caption(
        "n1 can’t reach a majority, so it can’t commit Lima. "
        "The client gets a *timeout*: “I waited too long, and can promise nothing.”",
        [
            Message("n1", "entry 5", "n2 n3", "lost"),
            Message("n1", "timeout", "client"),
            State("n1", log="empty Oslo Moss empty Lima", committed=4),
        ],
        focus="n1 n1:5",
        answer="No",
    ),
    Caption(
        "The client writes Bern to n3 instead. n3 and n2 are a majority, so this write succeeds. "
        "Of the two leaders, only one can commit.",
        [
            Message("client", "write Bern", "n3"),
            Message("n3", "entry 6", "n2"),
            Message("n2", "accepted", "n3"),
            Message("n3", "ok", "client"),
            State("n3", role="leader", committed=6),
            State("n1", role="leader", committed=4),
        ],
        moves=[Move(NOW, "write", "n3")],
        focus="n3 n2:6 n3:6",
    ),
]

REPAIR = [
    Caption(
        "The connections are back. n1 tries again, but n3’s reply tells it about term 4. "
        "A leader that sees a higher term becomes a follower.",
        [
            Message("n1", "entry 5", "n3"),
            Message("n3", "refused", "n1"),
            State("n1", role="follower", term=4, log="empty Oslo Moss empty Lima"),
        ],
        moves=[Move(0.06, "heal")],  # between two retries, so that n1 speaks first
        focus="n1",
    ),
    Caption(
        "The logs still disagree about entry 5. Only n1 has Lima there.",
        [State("n1", log="empty Oslo Moss empty Lima"), State("n2 n3", log="empty Oslo Moss empty empty Bern")],
        focus="n1:5 n2:5 n3:5",
        question="What will happen to Lima?",
        choices=("It’s kept", "It’s erased"),
    ),
    Caption(
        "Where logs differ, the leader’s entries win. That breaks no promise: "
        "the erased entry was never committed, and never got an “ok”.",
        [Message("n3", "entries 5-6", "n1"), State("n1", log="empty Oslo Moss empty empty Bern")],
        focus="n1:5 n1:6",
        answer="It’s erased",
    ),
    Caption(
        "After a crash and a partition, every log has Oslo, Moss and Bern: all the writes that got an “ok”. "
        "That’s Raft: a majority elects, and a majority commits.",
        [State(ALL, log="empty Oslo Moss empty empty Bern", committed=6)],
        focus="n1:2 n2:2 n3:2 n1:3 n2:3 n3:3 n1:6 n2:6 n3:6",
    ),
    Caption(
        "This was a recording of real Python programs from the ddb database’s course. "
        "To write Raft yourself, start at its page docs/course/README.md.",
        [State(ALL, town="Bern")],
    ),
]

CHAPTERS = {
    "One server": ONE_SERVER,
    "An election": ELECTION,
    "A write": WRITE,
    "A crash": CRASH,
    "Two leaders": PARTITION,
    "The repair": REPAIR,
}
