"""Guesses which of ddb's names somebody meant by a wrong one.

There are two degrees of certainty. `near_miss` is sure enough to refuse a request, so it must let unrelated names such
as `ts` or `tag` pass. `nearest` only feeds "Did you mean …?", so it may guess more freely.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final

from ddb.protocol.foreign_fields import NAME_MAX, ddb_word

_SYNONYMS: Final = {
    "by": "amount delta step increment incr inc add incrby value count n b bye",
    "ttl": "ex px exp expire expires expiry expiration expirein expiresin expireat expiresat expireafter "
    "expirationttl timetolive lifetime maxage",
    "lease": "leaseid",
    "value": "val",
    "prefix": "key keyprefix startswith beginswith pfx prfx",
    "start": "key startkey rangestart from fromkey begin first min after since gt gte offset skip page",
    "end": "endkey rangeend to tokey stop until before last max upto finish lt lte",
    "from": "since start after rev revision fromrev startrev startrevision",
    "to": "name node member target until end before torev",
    "limit": "count top pagesize perpage maxresults",
    "reverse": "desc descending order sort last",
    "rev": "revision modrevision mod index modifyindex previndex cas at asof version",
    "seq": "sequence",
    "exists": "prevexist prevexists createrevision absent",
    "then": "ops operations do",
    "op": "verb result type action operation operator",
}
"""For each of ddb's fields, the names that people try in its place, in lower case and without punctuation."""

_LOOSE_SYNONYMS: Final = {"session": "lease"}  # good for a suggestion, but no reason to refuse a write

# These words are one letter away from `end`, `seq` or `ttl`, but they are hardly ever typos.
_UNRELATED: Final = frozenset({"env", "send", "req", "sec", "set", "tel"})
_NO_LETTER: Final = re.compile(r"[\W_]+")
_UNIT: Final = re.compile(r"(in)?(m?s|m?secs?|(milli)?seconds?|millis|mins?|minutes|hours|days)$")


def near_miss(name: str, fields: Collection[str]) -> str | None:
    """The one of `fields` that `name` almost certainly stands for, if any.

    Letter case and punctuation don't count. `name` may have a unit (`ttl_ms`), be a synonym (`amount` for `by`), or
    have one typo (`ned` for `end`, `amout` for `by`).
    """
    return _near_miss(name, tuple(fields)) if len(name) <= NAME_MAX else None


# The guesses are cached, because a program that sends an unknown field sends it with every request.
@lru_cache(1024)
def _near_miss(name: str, fields: tuple[str, ...]) -> str | None:
    word = _plain(name)
    if word in _UNRELATED:
        return None
    forms = (word, _UNIT.sub("", word))
    for field in fields:
        if any(form == field.replace("_", "") or form in _SYNONYMS.get(field, "").split() for form in forms):
            return field
    for field in fields:
        # One letter away from a short synonym, there are too many unrelated names.
        long_synonyms = [synonym for synonym in _SYNONYMS.get(field, "").split() if len(synonym) > 5]
        if any(_is_typo(form, right) for form in forms for right in (field.replace("_", ""), *long_synonyms)):
            return field
    return None


def nearest(name: str, known: Collection[str]) -> str | None:
    """The one of the `known` fields or operations that is most like `name`, or None if none is much like it."""
    return _nearest(name, tuple(known)) if len(name) <= NAME_MAX else None


@lru_cache(1024)
def _nearest(name: str, known: tuple[str, ...]) -> str | None:
    from ddb.protocol.hints import operation_for  # imported here to keep the start of `ddb txn` fast

    word = _plain(name)
    for guess in (_LOOSE_SYNONYMS.get(word), operation_for(word), near_miss(name, known), ddb_word(name)):
        if guess is not None and guess in known:
            return guess
    import difflib  # imported here because it is slow to load, and needed only after a typo

    return next(iter(difflib.get_close_matches(word, known, 1, 0.7)), None)


def suggestion(name: str, known: Collection[str]) -> str:
    """The sentence " Did you mean `…`?" with the nearest of the `known` names, or "" if none is near."""
    meant = nearest(name, known)
    return "" if meant is None else f" Did you mean `{meant}`?"


def _plain(name: str) -> str:
    return _NO_LETTER.sub("", name).lower()


def _is_typo(word: str, right: str) -> bool:
    """Whether `word` is `right` with one letter added, dropped or replaced, or with its letters in another order."""
    if abs(len(word) - len(right)) > 1:
        return False
    # Too many names are one letter away from `by` or `if`. So count only swapped and doubled letters there.
    if len(right) <= 2:
        return set(word) == set(right)
    if sorted(word) == sorted(right):
        return True
    while word and right and word[0] == right[0]:
        word, right = word[1:], right[1:]
    return word[1:] in (right, right[1:]) or word == right[1:]
