"""Sessions: a write is applied once, however often it is sent (Raft dissertation §6.3).

A client that gets no reply can't know whether its write was applied: the leader may have crashed just before or just
after the commit. In a session, the client numbers its writes, and retries with the same number (*seq*) at any node. The
session stores the replies to its highest seqs, and answers a retry with the stored reply. Sessions are part of the
replicated state, so a new leader knows them, too. Seqs may arrive in any order, because a client may have several
writes in flight.

A *long* reply is one above REPLIES_BYTES_MAX. All sessions share one budget for long replies. A long reply is stored
until its session's next write, or until newer long replies need the space.

Invariants:
- A retry gets the first reply, byte for byte, and changes nothing.
- If that reply was dropped, the retry is refused, because nobody can tell whether the write was applied.
- Only a log entry ends a session. If each node used its own clock, A might still have a session that B has ended. A
  would then apply the session's next write, and B would refuse it.
- A session's id is the revision of the entry that opened it, so no id is used twice.
- A user can't use or detect the sessions of other users. They get the same answer as sessions that don't exist.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final

from ddb.errors import Overloaded, SessionExpired, TooLarge, invariant
from ddb.state.system_records import SystemRecords
from ddb.strict_json import decode_trusted

SESSIONS_MAX: Final = 10_000
REPLIES_MAX: Final = 64  # a session that stores this many replies drops the one with the lowest seq for a new one
# A session drops old replies to keep its stored replies within this many bytes. A single reply above this size is
# called *long*, and is then the only one that its session stores.
REPLIES_BYTES_MAX: Final = 32 << 10
# If the long replies of all sessions add up to more bytes than this, the least recently used ones are dropped.
LONG_REPLIES_BYTES_MAX: Final = 64 << 20

_KIND: Final = "session/"


@dataclass(slots=True)
class Session:
    """One session. `name` is the name of its record, `rev` the last revision that used it, `forgotten` the highest seq
    whose reply was dropped, and `owner` the id of its user, or 0. `replies` maps each seq to its reply, `bytes` is
    their total size, and `seqs` is a heap of their seqs."""

    name: str
    rev: int
    forgotten: int = 0
    owner: int = 0
    replies: dict[int, bytes] = field(default_factory=dict)
    bytes: int = 0
    seqs: list[int] = field(default_factory=list)


class Sessions:
    """All sessions. Each change is also written to `records`, at the latest by `save`, so that it reaches the
    snapshot. Otherwise a node that restarts from its snapshot would lose the sessions that the other nodes still have.
    """

    def __init__(self, records: SystemRecords) -> None:
        self._records = records
        self._sessions: dict[int, Session] = {}
        self._unsaved: dict[int, Session] = {}  # the sessions whose own records are out of date
        replies: list[tuple[int, int, bytes]] = []
        for name, value in records.by_name.items():
            if name.startswith(_KIND):
                client, *seq = map(int, name[len(_KIND) :].split("/"))
                if seq:
                    replies.append((client, seq[0], value))
                else:
                    self._sessions[client] = Session(name, *decode_trusted(value))
        for client, number, reply in replies:
            session = self._sessions[client]
            session.replies[number] = reply
            heappush(session.seqs, number)
            session.bytes += len(reply)
        self._counts = Counter(session.owner for session in self._sessions.values())
        self._long: dict[int, int] = {}  # the sizes of the long replies by session, the least recently used first
        self._long_bytes = 0
        # Restore the order of use. A node that starts from a snapshot must drop the same long reply next as a node that
        # has applied the whole log, or the two would answer a retry differently.
        for client, session in sorted(self._sessions.items(), key=lambda pair: pair[1].rev):
            self._count_long(client, session.bytes)

    def __len__(self) -> int:
        return len(self._sessions)

    def last_uses(self) -> Iterable[tuple[int, int]]:
        """Each session's id, with the last revision that used it."""
        return ((client, session.rev) for client, session in self._sessions.items())

    def replies(self) -> Iterable[tuple[int, bytes]]:
        """Each stored reply, with the id of its session."""
        return ((client, reply) for client, session in self._sessions.items() for reply in session.replies.values())

    def is_crowded(self, client: int) -> bool:
        """Whether sessions are running out, so that the session `client` should expire sooner if it is idle.

        That is so if over 90% of SESSIONS_MAX are open, or if the session's user has over 90% of its quota. A user's
        quota is half of the sessions that the other users leave free.
        """
        owner = self._sessions[client].owner
        share = (self._counts[owner] + SESSIONS_MAX - len(self._sessions)) // 2
        return len(self._sessions) > SESSIONS_MAX * 9 // 10 or bool(owner and self._counts[owner] > share * 9 // 10)

    def open(self, rev: int, owner: int = 0) -> None:
        """Open a session whose id is `rev`, the revision of the entry that opens it. Raises Overloaded if there are
        SESSIONS_MAX sessions, or if the user `owner` has used up its quota."""
        # A user who holds more sessions than remain free gets no more, so one faulty program can't take all of them.
        if owner and self._counts[owner] > SESSIONS_MAX - len(self._sessions):
            raise Overloaded(f"You have {self._counts[owner]} sessions, and fewer are left for all others; close some.")
        if len(self._sessions) >= SESSIONS_MAX:
            raise Overloaded(
                f"There are {SESSIONS_MAX} sessions already; close some, or wait until unused ones expire."
            )
        self._sessions[rev] = session = Session(f"{_KIND}{rev}", rev, owner=owner)
        self._counts[owner] += 1
        self._note_change(rev, session)

    def close(self, client: int, owner: int | None = None) -> bool:
        """Forget a session, if it belongs to `owner` (None: to anybody). Returns whether there was one."""
        session = self._sessions.get(client)
        if session is None or owner not in (session.owner, None):
            return False
        del self._sessions[client]
        self._unsaved.pop(client, None)
        self._counts[session.owner] -= 1
        self._count_long(client, 0)
        for seq in session.replies:
            self._records.set(f"{session.name}/{seq}", None)
        self._records.set(session.name, None)
        return True

    def close_all(self, owner: int) -> None:
        """Forget all sessions of `owner`."""
        for client in [client for client, session in self._sessions.items() if session.owner == owner]:
            self.close(client)

    def expire(self, unused: Iterable[tuple[int, int]]) -> int:
        """Close idle sessions, and return how many. `unused` has pairs of a session's id and the revision of its last
        use, as the leader saw them when it proposed the expiry.

        A session that was used again stays open. For example, the leader sees a last use at 50 and proposes the expiry
        as entry 91, while a write of that session is still uncommitted at 90.
        """
        expired = 0
        for client, rev in unused:
            session = self._sessions.get(client)
            if session is not None and session.rev <= rev:
                expired += self.close(client)
        return expired

    def recall(self, client: int, seq: int, rev: int, owner: int = 0) -> bytes | None:
        """Return the stored reply if the write `seq` of the session `client` is a retry, or None if it is new. `rev` is
        the revision of the entry that is being applied.

        Raises SessionExpired if `owner` has no such session, or if it has forgotten the reply.
        """
        session = self._sessions.get(client)
        if session is None or session.owner != owner:
            # Opening a new session here would be unsafe: it would take a retry for a new write (dissertation §6.3).
            raise SessionExpired(
                f"There is no session {client} (any more), so nothing was done now. It may have been done before."
            )
        reply = session.replies.get(seq)
        if reply is not None:
            session.rev = rev
            self._note_change(client, session)
        elif seq <= session.forgotten:
            # A delayed copy of write 3 may arrive after its reply was dropped. It must not pass for a new write.
            raise SessionExpired(
                f"Session {client} has forgotten its replies up to write {session.forgotten}, so nothing was done now."
            )
        return reply

    def is_new(self, client: int, seq: int, owner: int = 0) -> bool:
        """Whether `owner` has the session `client`, and its write `seq` is certainly no retry."""
        session = self._sessions.get(client)
        return session is not None and session.owner == owner and seq > session.forgotten and seq not in session.replies

    def has_applied(self, client: int, seq: int, owner: int = 0) -> bool:
        """Whether write `seq` of the session `client` of `owner` was applied, or is so old that it would be refused."""
        session = self._sessions.get(client)
        return session is not None and session.owner == owner and (seq in session.replies or seq <= session.forgotten)

    def keep(self, client: int, seq: int, rev: int, reply: bytes) -> None:
        """Store the `reply` to the new write `seq`, whose revision is `rev`, and drop old replies to make room. Does
        nothing if that write has closed its own session."""
        session = self._sessions.get(client)
        if session is None:
            return
        invariant(seq not in session.replies and seq > session.forgotten, "a write of a session is applied once")
        while session.replies and (
            len(session.replies) >= REPLIES_MAX or session.bytes + len(reply) > REPLIES_BYTES_MAX
        ):
            self._forget_lowest(session)
        session.replies[seq] = reply
        heappush(session.seqs, seq)
        session.bytes += len(reply)
        session.rev = rev
        self._records.set(f"{session.name}/{seq}", reply)
        self._note_change(client, session)
        while self._long_bytes > LONG_REPLIES_BYTES_MAX:
            oldest = next(iter(self._long))
            self._forget_lowest(self._sessions[oldest])  # a session with a long reply stores no other
            self._note_change(oldest, self._sessions[oldest])

    def save(self) -> None:
        """Write the records of the sessions that have changed. Call it at the end of each batch, which may have changed
        one session many times."""
        for session in self._unsaved.values():
            owner = b",%d" % session.owner if session.owner else b""
            self._records.set(session.name, b"[%d,%d%b]" % (session.rev, session.forgotten, owner))
        self._unsaved.clear()

    def _forget_lowest(self, session: Session) -> None:
        lowest = heappop(session.seqs)
        session.bytes -= len(session.replies.pop(lowest))
        if lowest > session.forgotten:
            session.forgotten = lowest
        self._records.set(f"{session.name}/{lowest}", None)

    def _count_long(self, client: int, size: int) -> None:
        """Update the accounting of long replies (above REPLIES_BYTES_MAX), now that the session `client` stores `size`
        bytes. If it has a long reply, that reply becomes the most recently used, and so the last to be dropped."""
        self._long_bytes -= self._long.pop(client, 0)
        if size > REPLIES_BYTES_MAX:
            self._long[client] = size
            self._long_bytes += size

    def _note_change(self, client: int, session: Session) -> None:
        self._unsaved[client] = session
        if self._long or session.bytes > REPLIES_BYTES_MAX:
            self._count_long(client, session.bytes)


def check_reply(reply: bytes) -> None:
    """Raise TooLarge if `reply` is over REPLIES_BYTES_MAX. At feature level 1, sessions don't store longer replies."""
    if len(reply) > REPLIES_BYTES_MAX:
        raise TooLarge(
            f"The reply has {len(reply)} bytes, where a session keeps {REPLIES_BYTES_MAX}, so nothing was done; "
            "read less in the transaction, or write without `client` and `seq`."
        )
