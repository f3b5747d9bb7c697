"""Users: their names, the hashes of their tokens, and their rights.

This is a part of the replicated state, so each node has it, also after a restart and from a snapshot.

Invariants:
- A user's id is the revision of the entry that made it, so no id is used twice, even if a name is reused.
- The dict `by_id` is replaced on each change, never mutated. So a caller can detect changes by comparing with `is`.
- A write of a user is in the log as `["as", ID, COMMAND]`, and the rights are checked when that is applied. So no write
  is done after the right to do it was taken away, whichever node has received it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from ddb.errors import BadRequest, Overloaded, Unauthorized
from ddb.state.rights import Rights
from ddb.state.system_records import SystemRecords
from ddb.strict_json import decode_trusted, encode

REVOKED: Final = "This token is invalid or was revoked; ask an administrator for new credentials."
USERS_MAX: Final = 10_000

_KIND: Final = "user/"


@dataclass(frozen=True, slots=True)
class User:
    """One user. `token_hash` is the SHA-256 of its token (security/credentials.py)."""

    id: int
    name: str
    token_hash: str
    rights: Rights

    @property
    def past_begins(self) -> int:
        """The user can't read values that were replaced up to this revision (state/history.py)."""
        return 0 if self.rights.is_admin else self.id


class Users:
    """All users. Each change is also written to `records`, so that it reaches the snapshot."""

    def __init__(self, records: SystemRecords) -> None:
        self._records = records
        found = [(name, decode_trusted(value)) for name, value in records.by_name.items() if name.startswith(_KIND)]
        users = [User(id, name[len(_KIND) :], hash, Rights(allow)) for name, (id, hash, allow) in found]
        self._replace({user.id: user for user in sorted(users, key=lambda user: user.id)})

    def named(self, name: str) -> User:
        """The user `name`. Raises BadRequest if there is none."""
        user = next((user for user in self.by_id.values() if user.name == name), None)
        if user is None:
            raise BadRequest(f"There is no user {name!r:.80}; `ddb user list` shows all.")
        return user

    def with_token(self, token_hash: str) -> User | None:
        """The user whose token has this hash, or None. If several users share the token, the newest one is returned."""
        return self._by_hash.get(token_hash)

    def require(self, id: int) -> User:
        """The user `id`. Raises Unauthorized if it was removed."""
        user = self.by_id.get(id)
        if user is None:
            raise Unauthorized(REVOKED)
        return user

    def add(self, id: int, name: str, token_hash: str, allow: dict[str, str]) -> None:
        """Add a user. Adding the same name and token again changes nothing. Raises BadRequest if the name is taken with
        another token, and Overloaded if there are USERS_MAX users."""
        known = next((user for user in self.by_id.values() if user.name == name), None)
        if known is not None and known.token_hash != token_hash:
            raise BadRequest(f"There is a user {name!r} already; remove it first, or choose another name.")
        if len(self.by_id) >= USERS_MAX:
            raise Overloaded(f"There are {USERS_MAX} users already; remove some.")
        if known is None:
            self.change(User(id, name, token_hash, Rights({})), allow)

    def change(self, user: User, changes: dict[str, str]) -> User:
        """Apply `changes`, which maps prefixes to rights, and return the updated user. The right "" removes the right
        that the user had for that prefix."""
        allow = {prefix: right for prefix, right in {**user.rights.by_prefix, **changes}.items() if right}
        changed = replace(user, rights=Rights(allow))
        self._set(changed)
        return changed

    def remove(self, user: User) -> None:
        """Forget `user`."""
        self._replace({id: other for id, other in self.by_id.items() if id != user.id})
        self._records.set(_KIND + user.name, None)

    def _set(self, user: User) -> None:
        self._replace({**self.by_id, user.id: user})
        self._records.set(_KIND + user.name, encode([user.id, user.token_hash, dict(user.rights.by_prefix)]))

    def _replace(self, by_id: dict[int, User]) -> None:
        self.by_id = by_id
        self._by_hash = {user.token_hash: user for user in by_id.values()}
