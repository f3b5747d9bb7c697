"""Which errors are worth another try, after a call has ended with one.

Both rules are for requests that are safe to repeat. Within a call, transport/failover.py decides.
"""

from __future__ import annotations

from typing import Final

from ddb.errors import BadRequest, DdbError, Internal, ReadOnly, SessionLost, TooLarge

_RECURRING: Final = (BadRequest, Internal, SessionLost, TooLarge)


def is_transient(outcome: object) -> bool:
    """Whether `outcome` is an error that left a request undecided: no server could serve it, or its reply is lost."""
    return isinstance(outcome, DdbError) and (outcome.retry or not outcome.definite)


def may_pass(outcome: object) -> bool:
    """The rule for work that may retry for as long as its client is open. It also waits for space on a full disk, but
    gives up at an error that might recur forever, even if an attempt's outcome is unknown."""
    return isinstance(outcome, ReadOnly) or (is_transient(outcome) and not isinstance(outcome, _RECURRING))
