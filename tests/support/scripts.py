"""Runs scripted traces, which describe what happens in a cluster as readable text.

A script (tests/scripts/*.txt) consists of:

    # comments, which explain the scenario,
    commands, one per line, which `perform` executes,
        and, indented below each command, its effects: every message delivered and every change of role.

Each script illustrates one rule. It opens with two sentences on what would go wrong without the rule, then states it.

`python3 -m tests.support.scripts FILE` prints a script's trace. It doesn't check Raft's invariants, so that you can
remove a rule from ddb and watch the consequences.

Nothing happens unless a command causes it. The commands are:

    cluster NAME… [leader=NAME] [election=bully|raft] [learners=NAME,…] [down] [one-by-one]
                                          create a connected, idle cluster, or a stopped one with `down`. With
                                          `one-by-one`, each append carries only one batch. Without `election`, the
                                          script must pass with both strategies
    log NAME TERM… [term=N] [vote=NAME]   give a stopped member a log whose entries have these terms
    start NAME… · crash NAME… [forget=N]
    silence NAME…                         stop these members without closing their connections
    cut NAME… · heal                      partition these members from the rest; heal all partitions
    stand NAME [uninvited]                make the member a candidate without consulting its peers. As in a leadership
                                          transfer, even members that hear from a leader consider voting for it, unless
                                          it is `uninvited`
    stall NAME… · sync NAME               stop completing saves on these members' disks; let a disk catch up and resume
    put NAME [N] · read NAME · transfer NAME NAME
    add NAME · promote NAME · remove NAME propose a membership change on the leader
    checkpoint NAME                       snapshot the state, and drop the log entries that the snapshot covers
    tick NAME [SECONDS]                   advance the clock, ticking only this member
    pass SECONDS                          advance the clock for all members, and deliver all messages
    deliver [FROM->TO] [KIND]             deliver the messages now in flight, filtered by sender, recipient or kind
    lose [FROM->TO] [KIND]                drop those messages instead
    repeat [FROM->TO] [KIND]              deliver those messages, and leave a copy of each in flight
    delay [FROM->TO] [KIND] · arrive      hold those messages back; deliver all held messages, however late
    settle                                deliver messages until none are left, including new ones
    quietly COMMAND                       run the command without printing the messages that it delivers
    show                                  print each member's state and log (1×3 means three entries from term 1)
    applied · voters                      print each member's applied index; print each member's list of voters
    disk NAME                             print the term, vote and entries saved on the member's disk
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from unittest.mock import patch

from ddb.config import Bounds
from ddb.errors import DdbError
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Batch,
    ElectionReply,
    ElectionRequest,
    InstallSnapshot,
    Member,
    RaftMessage,
    ReadReply,
    ReadRequest,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tests.support.raft_net import Checker, Net, RaftPeer, terms, with_log

SCRIPTS = sorted((Path(__file__).parent.parent / "scripts").glob("*.txt"))
INDENT = "    "
KINDS: dict[type[RaftMessage], str] = {
    Append: "append",
    AppendReply: "reply",
    VoteRequest: "ask-vote",
    VoteReply: "vote",
    ElectionRequest: "may-I-stand",
    ElectionReply: "answer",
    TimeoutNow: "stand-now",
    ReadRequest: "ask-read",
    ReadReply: "read-at",
    InstallSnapshot: "snapshot",
    SnapshotReply: "snapshot-reply",
}


def tell(m: RaftMessage) -> str:
    """Describe the message `m` in one line."""
    return f"{m.src} -> {m.dst}  @{m.term} {KINDS[type(m)]}{_details(m)}"


def _details(m: RaftMessage) -> str:
    match m:
        case Append():
            batches = "".join(f" {b.first}{f'..{b.last}' if b.last > b.first else ''}@{b.term}" for b in m.batches)
            what = f":{batches}" if batches else ""
            return f" after {m.prev_index}@{m.prev_term}{what}, commit {m.commit}"
        case AppendReply():
            said = f"have {m.match}" if m.ok else f"refuse {m.rejected}, try {m.hint_index}@{m.hint_term}"
            return f" {said}"
        case VoteRequest() | ElectionRequest():
            return f" with {m.last_index}@{m.last_term}"
        case VoteReply():
            return f" {'yes' if m.granted else 'no'}"
        case ElectionReply():
            return f" {m.answer}"
        case ReadReply():
            return f" {m.index}"
        case InstallSnapshot():
            return f" of {m.index}@{m.index_term}"
        case SnapshotReply():
            return f" {m.index} installed"
        case _:
            return ""


def show(peer: RaftPeer) -> str:
    """Describe a peer's state in one line."""
    if peer.raft is None:
        return f"{peer.id} is down"
    raft = peer.raft
    runs = " ".join(f"{t}×{n}" if (n := len(list(run))) > 1 else f"{t}" for t, run in groupby(terms(raft)))
    base = f"snapshot {raft.log.base_index}@{raft.log.base_term} " if raft.log.base_index else ""
    return f"{raft!r}  | {base}{runs}".rstrip()


class Script:
    """Executes the commands of one script."""

    def __init__(self, election: str) -> None:
        self._election = election
        self.net = Net(0)
        self.said: list[str] = []
        self._delayed: list[RaftMessage] = []
        self._roles: dict[str, str] = {}
        self._tickets = 0

    def do(self, command: str) -> list[str]:
        """Execute `command`, and return the lines that describe its effects."""
        self.said = []
        name, *words = command.split()
        quietly = name == "quietly"
        if quietly:
            name, *words = words
        self.net.on_deliver = None if quietly else lambda m: self.said.append(tell(m))
        options = dict(w.split("=", 1) for w in words if "=" in w)
        act: Callable[..., None] = getattr(self, f"do_{name}")
        try:
            act(*[w for w in words if "=" not in w], **options)
        except DdbError as error:
            self.said.append(f"{type(error).__name__}: {error.message}")
        self._tell_roles()
        return self.said

    def _tell_roles(self) -> None:
        for peer in self.net.running:
            leader = peer.up.leader
            role = f"{peer.id} is {peer.up.role_shown.value} @{peer.up.term}"
            role += f", led by {leader}" if leader not in (None, peer.id) else ""
            if self._roles.get(peer.id) != role:
                self._roles[peer.id] = role
                self.said.append(f"* {role}")
            for ticket, index in peer.answered:
                self.said.append(f"* {peer.id} may answer read {ticket}, having applied {index}")
            peer.answered.clear()

    # --- the commands -----------------------------------------------------------------------------------------------

    def do_cluster(self, *names: str, leader: str = "", election: str = "", learners: str = "") -> None:
        ids = [n for n in names if n not in ("down", "one-by-one")]
        bounds = Bounds(append_bytes_max=1) if "one-by-one" in names else Bounds()
        others = learners.split(",") if learners else ()
        self.net = Net(ids, election or self._election, learners=others, bounds=bounds, start="down" not in names)
        if leader:
            self.net.elect(leader)
            self.net.run(0.2)
        self._roles = {}
        self.said.clear()

    def do_log(self, name: str, *log: str, term: str = "", vote: str | None = None) -> None:
        with_log(self.net, name, [int(t) for t in log], int(term) if term else None, vote)

    def do_start(self, *names: str) -> None:
        for name in names:
            self.net.start(name)

    def do_crash(self, *names: str, forget: str = "0") -> None:
        for name in names:
            self.net.crash(name, forget=int(forget))
            self._roles.pop(name, None)

    def do_silence(self, *names: str) -> None:
        for name in names:
            self.net.crash(name, noticed=False)

    def do_cut(self, *names: str) -> None:
        self.net.isolate(*names)

    def do_heal(self) -> None:
        self.net.heal()

    def do_stand(self, name: str, how: str = "") -> None:
        assert how in ("", "uninvited"), f"no way to stand: {how}"
        self.net.provoke(name, transfer=not how)

    def do_stall(self, *names: str) -> None:
        for name in names:
            self.net.peers[name].disk.writes = False

    def do_sync(self, name: str) -> None:
        self.net.peers[name].disk.writes = True
        self.net.look_after(name)

    def do_put(self, name: str, count: str = "1") -> None:
        for _ in range(int(count)):
            self.net.put(id=name)

    def do_read(self, name: str) -> None:
        self._tickets += 1
        self.net.read(name, self._tickets)

    def do_transfer(self, name: str, to: str) -> None:
        self.net[name].transfer(to, self.net.now)
        self.net.look_after(name)

    def do_add(self, name: str) -> None:
        self.net.change(self.net.leading.config.with_member(Member(name, name, name, False)))
        self.net.join(name)

    def do_promote(self, name: str) -> None:
        self.net.change(self.net.leading.config.with_member(Member(name, name, name, True)))

    def do_remove(self, name: str) -> None:
        self.net.change(self.net.leading.config.without(name))

    def do_checkpoint(self, name: str) -> None:
        self.net.peers[name].checkpoint()

    def do_tick(self, name: str, seconds: str = "0") -> None:
        """Advance the clock in small ticks. A single large jump would look as if the process had been paused."""
        steps = max(1, round(float(seconds) / self.net.timing.tick_s))
        for _ in range(steps):
            self.net.tick(name, float(seconds) / steps)
        for peer in self.net.running:  # the others weren't paused either; their timeouts just haven't fired
            peer.up._ticked_at = self.net.now

    def do_pass(self, seconds: str) -> None:
        self.net.run(float(seconds))

    def do_settle(self) -> None:
        self.net.settle()

    def do_deliver(self, *which: str) -> None:
        for m in self._choose(which):
            self.net.deliver(self.net.wire.index(m))

    def do_repeat(self, *which: str) -> None:
        for m in self._choose(which):
            self.net.hand(m)

    def do_lose(self, *which: str) -> None:
        for m in self._choose(which):
            self.net.wire.remove(m)
            if self.net.on_deliver:
                self.said.append(f"lost: {tell(m)}")

    def do_delay(self, *which: str) -> None:
        for m in self._choose(which):
            self.net.wire.remove(m)
            self._delayed.append(m)
            self.said.append(f"delayed: {tell(m)}")

    def do_arrive(self) -> None:
        delayed, self._delayed = self._delayed, []
        for m in delayed:
            self.net.hand(m)

    def do_show(self) -> None:
        self.said += [show(peer) for _, peer in sorted(self.net.peers.items())]

    def do_applied(self) -> None:
        self.said.append(", ".join(f"{peer.id} up to {peer.applied}" for peer in self.net.running))

    def do_voters(self) -> None:
        for peer in self.net.running:
            since = f", since entry {peer.up.config_index}" if peer.up.config_index else ""
            self.said.append(f"{peer.id} counts {' '.join(peer.up.config.voters)}{since}")

    def do_disk(self, name: str) -> None:
        disk = self.net.peers[name].disk
        saved = []
        for record in disk.records:
            if isinstance(record, Batch):
                saved.append(f"{record.last}@{record.term}")
            elif isinstance(record, tuple):
                saved = [f"snapshot {record[0]}@{record[1]}"]
        state = disk.hard_state
        self.said.append(f"term {state.term}, vote for {state.vote or 'nobody'}  | {' '.join(saved) or 'no entries'}")

    def _choose(self, which: tuple[str, ...]) -> list[RaftMessage]:
        chosen = list(self.net.wire)
        for word in which:
            if "->" in word:
                src, dst = word.split("->")
                chosen = [m for m in chosen if src in ("", m.src) and dst in ("", m.dst)]
            else:
                assert word in KINDS.values(), f"no kind of message: {word}"
                chosen = [m for m in chosen if KINDS[type(m)] == word]
        return chosen


def perform(text: str, election: str = "bully") -> str:
    """Run the script `text`, and return it with the actual output in place of the expected output.

    `election` is the strategy for clusters that don't specify one.
    """
    script = Script(election)
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith(INDENT):
            continue
        lines.append(line.rstrip())
        if line.strip() and not line.startswith("#"):
            lines += [INDENT + said for said in script.do(line)]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    with patch.object(Checker, "fail"):
        print(perform(Path(sys.argv[1]).read_text(encoding="utf-8")), end="")
