"""Sessions: a write is applied once, however often it is sent (Raft dissertation §6.3).

A client that gets no reply can't know whether its write was done. In a session it sends the write again, with the same
number (*seq*), to any node, until it gets a reply. A session keeps the replies to its highest seqs. Seqs may arrive in
any order, because a client may have several writes under way.

A *long* reply is one that does not fit into a session's own space. It stays until the session's next write, or until
later long replies of other sessions need the space that all of them share.

Invariants:
- A write that is sent again gets the first reply, byte for byte, and changes nothing.
- If that reply is forgotten, the write is refused, because nobody can tell whether it was done.
- Only an entry of the log ends a session. If nodes did so by their clocks, they would disagree about what is a
  repetition.
- A session's id is the revision of the entry that opened it, so no id is used twice.
- A user knows nothing of others' sessions: to name one is the same as to name one that does not exist.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from ddb.errors import Overloaded, SessionExpired, TooLarge, invariant
from ddb.state.system_records import SystemRecords
from ddb.wire import decode_trusted

SESSIONS_MAX: Final = 10_000
REPLIES_MAX: Final = 64  # that a session keeps
REPLIES_BYTES_MAX: Final = 32 << 10  # in total; the last one is kept whatever its size
LONG_REPLIES_BYTES_MAX: Final = 64 << 20  # of all sessions together

_KIND: Final = "session/"


@dataclass(slots=True)
class Session:
    """One session. `rev` is the last revision that used it, `forgotten` the highest seq whose reply was dropped, and
    `bytes` the size of the `replies`, which are by seq. `owner` is a user's id, or 0."""

    rev: int
    forgotten: int = 0
    owner: int = 0
    replies: dict[int, bytes] = field(default_factory=dict)
    bytes: int = 0


class Sessions:
    """All sessions, kept in `records`."""

    def __init__(self, records: SystemRecords) -> None:
        self._records = records
        self._sessions: dict[int, Session] = {}
        replies: list[tuple[int, int, bytes]] = []
        for name, value in records.by_name.items():
            if name.startswith(_KIND):
                client, *seq = map(int, name[len(_KIND) :].split("/"))
                if seq:
                    replies.append((client, seq[0], value))
                else:
                    self._sessions[client] = Session(*decode_trusted(value))
        for client, number, reply in replies:
            session = self._sessions[client]
            session.replies[number] = reply
            session.bytes += len(reply)
        self._counts = Counter(session.owner for session in self._sessions.values())
        self._long: dict[int, int] = {}  # the sizes of the long replies by session, the least recently used first
        self._long_bytes = 0
        for client, session in sorted(self._sessions.items(), key=lambda pair: pair[1].rev):
            self._count_long(client, session.bytes)

    def __len__(self) -> int:
        return len(self._sessions)

    def last_uses(self) -> Iterable[tuple[int, int]]:
        """Each session's id, with the last revision that used it."""
        return ((client, session.rev) for client, session in self._sessions.items())

    def is_crowded(self, client: int) -> bool:
        """Whether over nine tenths of all sessions are open, or of the share of the user who owns `client`. A user's
        share is half of what the others leave."""
        owner = self._sessions[client].owner
        share = (self._counts[owner] + SESSIONS_MAX - len(self._sessions)) // 2
        return len(self._sessions) > SESSIONS_MAX * 9 // 10 or bool(owner and self._counts[owner] > share * 9 // 10)

    def open(self, rev: int, owner: int = 0) -> None:
        """Open the session `rev`. Raises Overloaded."""
        if owner and self._counts[owner] > SESSIONS_MAX - len(self._sessions):
            raise Overloaded(f"You have {self._counts[owner]} sessions, and fewer are left for all others; close some.")
        if len(self._sessions) >= SESSIONS_MAX:
            raise Overloaded(
                f"There are {SESSIONS_MAX} sessions already; close some, or wait until unused ones expire."
            )
        self._sessions[rev] = session = Session(rev, owner=owner)
        self._counts[owner] += 1
        self._record(rev, session)

    def close(self, client: int, owner: int | None = None) -> bool:
        """Forget a session, if it belongs to `owner` (None: to anybody). Returns whether there was one."""
        session = self._sessions.get(client)
        if session is None or owner not in (session.owner, None):
            return False
        del self._sessions[client]
        self._counts[session.owner] -= 1
        self._count_long(client, 0)
        for seq in session.replies:
            self._records.set(f"{_KIND}{client}/{seq}", None)
        self._records.set(f"{_KIND}{client}", None)
        return True

    def close_all(self, owner: int) -> None:
        """Forget all sessions of `owner`."""
        for client in [client for client, session in self._sessions.items() if session.owner == owner]:
            self.close(client)

    def expire(self, unused: Iterable[tuple[int, int]]) -> int:
        """Close those of the sessions `(id, rev)` that were not used after `rev`, and return how many. A write that was
        under way when the expiry was proposed is before it in the log, so it keeps its session."""
        expired = 0
        for client, rev in unused:
            session = self._sessions.get(client)
            if session is not None and session.rev <= rev:
                expired += self.close(client)
        return expired

    def recall(self, client: int, seq: int, rev: int, owner: int = 0) -> bytes | None:
        """The reply that write `seq` of session `client` got; None if the write is new. `rev` is its revision now.

        Raises SessionExpired if `owner` has no such session, or if it has forgotten the reply.
        """
        session = self._sessions.get(client)
        if session is None or session.owner != owner:
            raise SessionExpired(
                f"There is no session {client} (any more), so nothing was done now. It may have been done before."
            )
        reply = session.replies.get(seq)
        if reply is not None:
            session.rev = rev
            self._record(client, session)
        elif seq <= session.forgotten:
            raise SessionExpired(
                f"Session {client} has forgotten its replies up to write {session.forgotten}, so nothing was done now."
            )
        return reply

    def has_applied(self, client: int, seq: int, owner: int = 0) -> bool:
        """Whether write `seq` of the session `client` of `owner` was applied, or is too old ever to be."""
        session = self._sessions.get(client)
        return session is not None and session.owner == owner and (seq in session.replies or seq <= session.forgotten)

    def keep(self, client: int, seq: int, rev: int, reply: bytes) -> None:
        """Keep the `reply` to the new write `seq`, whose revision is `rev`. That write may have closed the session."""
        session = self._sessions.get(client)
        if session is None:
            return
        invariant(seq not in session.replies and seq > session.forgotten, "a write of a session is applied once")
        while session.replies and (
            len(session.replies) >= REPLIES_MAX or session.bytes + len(reply) > REPLIES_BYTES_MAX
        ):
            self._forget_lowest(client, session)
        session.replies[seq] = reply
        session.bytes += len(reply)
        session.rev = rev
        self._records.set(f"{_KIND}{client}/{seq}", reply)
        self._record(client, session)
        while self._long_bytes > LONG_REPLIES_BYTES_MAX:
            oldest = next(iter(self._long))
            self._forget_lowest(oldest, self._sessions[oldest])  # a long reply is its session's only one
            self._record(oldest, self._sessions[oldest])

    def _forget_lowest(self, client: int, session: Session) -> None:
        lowest = min(session.replies)
        session.bytes -= len(session.replies.pop(lowest))
        session.forgotten = max(session.forgotten, lowest)
        self._records.set(f"{_KIND}{client}/{lowest}", None)

    def _count_long(self, client: int, size: int) -> None:
        """The replies of session `client` now have `size` bytes. If that is a long one, it is the last to be
        dropped."""
        self._long_bytes -= self._long.pop(client, 0)
        if size > REPLIES_BYTES_MAX:
            self._long[client] = size
            self._long_bytes += size

    def _record(self, client: int, session: Session) -> None:
        self._count_long(client, session.bytes)
        owner = b",%d" % session.owner if session.owner else b""
        self._records.set(f"{_KIND}{client}", b"[%d,%d%b]" % (session.rev, session.forgotten, owner))


def check_reply(reply: bytes) -> None:
    """Raise TooLarge if `reply` is long. That is the rule of feature level 1."""
    if len(reply) > REPLIES_BYTES_MAX:
        raise TooLarge(
            f"The reply has {len(reply)} bytes, where a session keeps {REPLIES_BYTES_MAX}, so nothing was done; "
            "read less in the transaction, or write without `client` and `seq`."
        )
