r"""The records of the log, one line of text each.

    LENGTH GROUP CRC JSON LF
    97 85 3e77b549 {"first":1,"last":2,"term":1,"at":1690000000000,"entries":[["put","city","Oslo"],["delete","a"]]}

- LENGTH: how many bytes the JSON has. It contains no line feed.
- GROUP: where in the file the record's *group* begins. One fdatasync makes a group durable, and the next group is
  written after it. So a record whose group begins at 500 proves that all bytes before 500 were durable. Recovery uses
  that to tell real damage from a write that a crash tore.
- CRC: CRC-32 of `GROUP SPACE JSON`, in hexadecimal.

A client could store a string that looks like a record, with a correct checksum. `search` is not fooled by that, because
it requires the JSON to begin with `{"` and a letter. Inside a JSON string, that quote would be escaped, and the quote
that ends a string is never followed by a letter.

The JSON is one of these:

    {"ddb":2,"segment":2,"term":5,"vote":"…"|null,"after":[INDEX,TERM]}      Header: first in each file
    {"term":5,"vote":"…"|null,"commit":INDEX}                               HardState; `commit` may be missing
    {"first":1,"last":2,"term":1,"at":…,"entries":[…]}  or  {…,"config":{…}}  Batch
    {"cut":{"index":INDEX,"term":TERM}}      Cut: the log continues after this entry
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final
from zlib import crc32

from ddb import strict_json
from ddb.protocol.messages import Batch, Configuration, HardState

FORMAT: Final = 2
FILL: Final = b"\n"  # fills the space reserved for later records; blank lines keep the file readable as text

_PREFIX = re.compile(rb"([1-9][0-9]{0,9}) (0|[1-9][0-9]{0,11}) ([0-9a-f]{8}) (?=\{)")
_BEGINNING = re.compile(_PREFIX.pattern + rb'(?=\{"[a-z])')
_BATCH = re.compile(rb'\{"first":([0-9]+),"last":([0-9]+),"term":([0-9]+),"at":([0-9]+),"(entries|config)":')


@dataclass(frozen=True, slots=True)
class Line:
    """One record in a file. It takes the bytes from `start` up to `end`, including its line feed. `payload` is its
    JSON. `group` is the offset of the first of the records that were synced together with it."""

    start: int
    end: int
    group: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class Header:
    """A segment's first record. It repeats the term, the vote and the log's position, so that older segments can be
    deleted.

    `after` is the (index, term) of the entry that precedes the segment's first batch.
    """

    segment: int
    hard_state: HardState
    after: tuple[int, int]


@dataclass(frozen=True, slots=True)
class Cut:
    """The log continues after the entry `index` of `term`, and all later entries are void. If the log does not hold
    that entry, it came with a snapshot, and the whole log is void."""

    index: int
    term: int


Record = Header | HardState | Batch | Cut


def encode_group(payloads: Sequence[bytes], start: int) -> list[bytes]:
    """Encode `payloads` as the lines of one group (the records of one fdatasync) at the offset `start` of a file."""
    group = b"%d " % start
    seed = crc32(group)
    return [b"%d %b%08x %b\n" % (len(payload), group, crc32(payload, seed), payload) for payload in payloads]


def line_at(buffer: bytes, start: int) -> Line | None:
    """The record that begins at `start` of `buffer`, or None if there is no valid one."""
    match = _PREFIX.match(buffer, start)
    if match is None:
        return None
    length, group, crc = match.groups()
    begin = match.end()
    end = begin + int(length)
    if end >= len(buffer) or buffer[end] != 10:
        return None
    payload = buffer[begin:end]
    if crc32(payload, crc32(group + b" ")) != int(crc, 16):
        return None
    return Line(start, end + 1, int(group), payload)


def lines(buffer: bytes) -> Iterator[Line]:
    """Yield the records from the beginning of `buffer`, and stop at the first one that is invalid or out of place.

    A record is in place if it was synced together with the previous record (both name the same group), or if it names
    its own offset, and so begins a new group.
    """
    at = 0
    group = 0
    while (line := line_at(buffer, at)) is not None:
        if line.group not in (group, line.start):
            return
        yield line
        at = line.end
        group = line.group


def search(buffer: bytes, start: int) -> Iterator[Line]:
    """Yield all valid records from the offset `start` of `buffer` on, skipping any damaged bytes between them."""
    at = start
    while (match := _BEGINNING.search(buffer, at)) is not None:
        at = match.start() + 1  # advance by one byte only: garbage digits may precede a record's real LENGTH
        line = line_at(buffer, match.start())
        if line is not None:
            yield line
            at = line.end


def encode(record: Header | HardState | Cut) -> bytes:
    """The JSON of `record`. A batch needs no encoding: it is its `data`."""
    if isinstance(record, HardState):  # a fast path, because nearly every sync of the log writes a HardState
        return b'%b,"commit":%d}' % (_term_and_vote(record.term, record.vote), record.commit)
    if isinstance(record, Cut):
        return strict_json.encode({"cut": {"index": record.index, "term": record.term}})
    fields = {"term": record.hard_state.term, "vote": record.hard_state.vote, "after": list(record.after)}
    return strict_json.encode({"ddb": FORMAT, "segment": record.segment, **fields})


@lru_cache(1)
def _term_and_vote(term: int, vote: str | None) -> bytes:
    """The start of a HardState's JSON, with the term and the vote. It is cached, because these two seldom change."""
    return strict_json.encode({"term": term, "vote": vote})[:-1]


def decode(payload: bytes) -> Record:
    """Decode the JSON of one record. A batch comes back without `commands` and `data`, which are read on demand.

    Raises ValueError if `payload` is not a record.
    """
    match = _BATCH.match(payload)
    try:
        if match is not None:
            *numbers, kind = match.groups()
            first, last, term, at_ms = map(int, numbers)
            is_plain = kind == b"entries"
            config = None if is_plain else Configuration.from_json(json.loads(payload)["config"])
            return Batch(first, last, term, b"", at_ms, None, config)
        value = json.loads(payload)
        if "cut" in value:
            return Cut(value["cut"]["index"], value["cut"]["term"])
        state = HardState(value["term"], value["vote"], value.get("commit", 0))
        if "ddb" not in value:
            return state
        if value["ddb"] != FORMAT:
            raise ValueError(f"unsupported log format {value['ddb']} (this version supports only format {FORMAT})")
        return Header(value["segment"], state, (value["after"][0], value["after"][1]))
    except (KeyError, TypeError, IndexError, RecursionError) as error:
        raise ValueError(f"invalid log record: {payload[:80]!r}") from error
