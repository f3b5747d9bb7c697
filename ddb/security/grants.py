"""Changes of a user's rights: a limit takes effect, or is refused.

Rights only add up (state/rights.py), so a right on `config/` overrides a lower one on `config/secret/`. A change is
checked before it goes into the log, because the state machine must keep applying it as earlier releases do.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ddb.errors import BadRequest
from ddb.protocol.commands import PREFIXES_MAX
from ddb.state.rights import ADMIN, READ, WRITE

Allow = Mapping[str, str]
"""Maps prefixes to rights. In a change, the right "" removes that of its prefix."""

_STRENGTH: Final = {READ: 1, WRITE: 2, ADMIN: 3}


def enforceable(held: Allow, changes: Allow) -> dict[str, str]:
    """Complete `changes`, so that a user with the rights `held` can't do what they rule out. Raises BadRequest if that
    is impossible.

    A change that removes or lowers the right on `config/` does the same to `config/prod/`, unless `changes` name
    that prefix, too.
    """
    limits = [one for one, right in changes.items() if not right or (right == READ and _exceeds(held.get(one), READ))]
    complete = dict(changes)
    for below in held:
        if any(below.startswith(limit) and _exceeds(held[below], changes[limit]) for limit in limits):
            complete[below] = changes[max(filter(below.startswith, changes), key=len)]
    if len(complete) > max(len(changes), PREFIXES_MAX):
        raise BadRequest(f"This would revoke over {PREFIXES_MAX} rights. Revoke longer prefixes, or remove the user.")
    after = {**held, **complete}
    for prefix, right in changes.items():
        if (wider := _overriding(after, prefix, right)) is not None:
            keys = f"{wider!r:.60}" if wider else "all keys"
            reason = "is an administrator" if after[wider] == ADMIN else f"has {after[wider]} on {keys}"
            raise BadRequest(
                f"The limit on {prefix!r:.60} would have no effect: the user {reason}, and rights only add up. "
                "Nothing was changed. Replace the wider right with narrower ones, or move these keys elsewhere."
            )
    return complete


def in_force(held: Allow) -> dict[str, str]:
    """The rights in `held` that no wider right overrides."""
    return {prefix: right for prefix, right in held.items() if _overriding(held, prefix, right) is None}


def _overriding(held: Allow, prefix: str, right: str) -> str | None:
    """A shorter prefix whose right allows more on the keys under `prefix` than `right` does, or None."""
    if right == WRITE:  # this limits nothing, not even for an administrator
        return None
    return next((one for one in held if one != prefix and prefix.startswith(one) and _exceeds(held[one], right)), None)


def _exceeds(right: str | None, other: str) -> bool:
    return _STRENGTH.get(right or "", 0) > _STRENGTH.get(other, 0)
