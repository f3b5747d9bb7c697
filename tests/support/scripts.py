"""Scripted traces: what happens in a cluster, as a text that a person can read.

A script (tests/scripts/*.txt) is made of

    # remarks, which tell the story,
    commands, one a line, which `perform` carries out,
        and, indented below a command, what it makes happen: each message delivered, and each change of role.

It opens with two sentences on what would go wrong without its rule, and then states the rule.

Only commands make anything happen. The commands:

    cluster NAME… [leader=NAME] [election=bully|raft] [learners=NAME,…] [down] [one-by-one]
                                          make a cluster that is connected and at rest, or still down. With
                                          `one-by-one`, an append carries one batch only. Without `election`, the
                                          script must hold for both kinds
    log NAME TERM… [term=N] [vote=NAME]   give a member that is down a log whose entries have these terms
    start NAME… · crash NAME… [forget=N]
    silence NAME…                         stop them, without breaking their connections
    cut NAME… · heal                      cut them off from the rest; mend all cuts
    stand NAME [uninvited]                make it a candidate without asking anybody. As in a transfer, even members
                                          that hear a leader consider it, unless it is `uninvited`
    stall NAME… · sync NAME               their disks finish no save; its disk catches up, and works again
    put NAME [N] · read NAME · transfer NAME NAME
    add NAME · promote NAME · remove NAME change the members, at the leader
    checkpoint NAME                       snapshot the state, and drop the log below it
    tick NAME [SECONDS]                   let time pass for one of them
    pass SECONDS                          let time pass for all, and deliver everything
    deliver [FROM->TO] [KIND]             deliver the messages that are on their way now (from, to, of a kind)
    lose [FROM->TO] [KIND]                lose them instead
    repeat [FROM->TO] [KIND]              deliver them, and leave a copy on its way
    delay [FROM->TO] [KIND] · arrive      put them aside; deliver those that were put aside, however late
    settle                                deliver all messages, and what comes of them
    quietly COMMAND                       do it, and keep silent about messages
    show                                  each member's state, and its log: 1×3 is three entries of term 1
    applied · voters                      how far each member has applied its log; whom each takes for the voters
    disk NAME                             the term and the vote on its disk, and the entries that were saved there
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby
from pathlib import Path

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
from tests.support.raft_net import Net, RaftPeer, terms, with_log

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
    """`m` in one line."""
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
    """A peer's state in one line."""
    if peer.raft is None:
        return f"{peer.id} is down"
    raft = peer.raft
    runs = " ".join(f"{t}×{n}" if (n := len(list(run))) > 1 else f"{t}" for t, run in groupby(terms(raft)))
    base = f"snapshot {raft.log.base_index}@{raft.log.base_term} " if raft.log.base_index else ""
    return f"{raft!r}  | {base}{runs}".rstrip()


class Script:
    """Carries out the commands of one script."""

    def __init__(self, election: str) -> None:
        self._election = election
        self.net = Net(0)
        self.said: list[str] = []
        self._delayed: list[RaftMessage] = []
        self._roles: dict[str, str] = {}
        self._tickets = 0

    def do(self, command: str) -> list[str]:
        """What `command` makes happen, line by line."""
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
        """Let time pass as it does for a process that runs: a single long step would be a process that stood still."""
        steps = max(1, round(float(seconds) / self.net.timing.tick_s))
        for _ in range(steps):
            self.net.tick(name, float(seconds) / steps)
        for peer in self.net.running:  # the others did not stand still either; only nobody's time-out has ended there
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
    """`text` with what happens now in place of what it expects. `election` is for clusters that name none."""
    script = Script(election)
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith(INDENT):
            continue
        lines.append(line.rstrip())
        if line.strip() and not line.startswith("#"):
            lines += [INDENT + said for said in script.do(line)]
    return "\n".join(lines) + "\n"
