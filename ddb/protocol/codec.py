"""Batches of log entries, and the messages between members, as bytes.

A message is a JSON object in one line: the fields of its dataclass, and under "m" what kind it is. `src` and `dst` are
left out, because a connection belongs to one pair of members.

The leader encodes a batch once. Its log, every `Append` and the logs of the followers hold these same bytes. The
sender copies them into the message unchanged, and the receiver slices them out again. For that, the batches come last,
and `sizes` gives the length of each:

    {"m":"append","term":3,"prev":[11,2],"commit":11,"round":7,"sizes":[62],"batches":[{"first":12,…}]}
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Callable, Sequence
from dataclasses import fields
from typing import Any, Final

from ddb import strict_json
from ddb.errors import BadRequest
from ddb.protocol.grammar import INNER, KEY, OP, PLAIN_PUT_LENGTH, PUT_VALUE, WRAPPERS, Command
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Batch,
    Call,
    CallReply,
    Configuration,
    Digest,
    DiskFull,
    ElectionReply,
    ElectionRequest,
    Forward,
    ForwardReply,
    InstallSnapshot,
    Leaving,
    Message,
    Newcomer,
    ReadReply,
    ReadRequest,
    SnapshotReply,
    SnapshotRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

WHOLE_MAX: Final = 1 << 62
"""A message is refused unless its terms, indexes and times are below this. SQLite's integers end at 2**63."""
# If an entry is longer than this and puts a value, that value stays in encoded form, to save encoding it again
# (`with_text`).
LARGE_BYTES: Final = 64 << 10
LONG_ENTRY_BYTES: Final = 1 << 10  # `_quote_strings` pays off if a batch's entries are longer than this on average

_BOOLS: Final = {False: b"false", True: b"true"}
_APPEND_REPLY: Final = (
    b'{"m":"append_reply","term":%d,"ok":%b,"match":%d,"round":%d,"rejected":%d,"hint_index":%d,"hint_term":%d%b}'
)

# Nearly all messages are of two forms: an append with at most one batch, and its acknowledgement. As a fast path, a
# regular expression reads and checks their fields in one step. All other forms are decoded as JSON.
_WHOLE: Final = b"(0|[1-9][0-9]{0,17})"  # a whole number of at most 18 digits, so below WHOLE_MAX
_PLAIN_APPEND: Final = re.compile(
    rb'\{"m":"append","term":%b,"prev":\[%b,%b\],"commit":%b,"round":%b,"sizes":\[([1-9][0-9]{0,17})?\],"batches":\['
    % (5 * (_WHOLE,))
)
_PLAIN_REPLY: Final = re.compile(
    rb'\{"m":"append_reply","term":%b,"ok":true,"match":%b,"round":%b,"rejected":0,"hint_index":0,"hint_term":0\}'
    % (3 * (_WHOLE,))
)


# --- batches ------------------------------------------------------------------------------------------------------


def encode_batch(
    first: int, term: int, at_ms: int, entries: list[bytes], commands: list[Command] | None = None
) -> Batch:
    """Make a batch of the already encoded `entries`, beginning at the index `first`. `commands` are the same entries,
    decoded."""
    last = first + len(entries) - 1
    data = _end_with_list(b'{"first":%d,"last":%d,"term":%d,"at":%d,"entries":[' % (first, last, term, at_ms), entries)
    return Batch(first, last, term, data, at_ms, commands)


def _end_with_list(head: bytes, texts: list[bytes]) -> bytes:
    """Complete the JSON object that begins with `head`. Its last field is the list of the already encoded `texts`."""
    if not texts or len(texts[0]) <= LONG_ENTRY_BYTES:
        return b"".join((head, b",".join(texts), b"]}"))
    parts = [head]  # long texts are copied only once
    for text in texts:
        parts += (text, b",")
    parts[-1] = b"]}"
    return b"".join(parts)


def encode_config(index: int, term: int, at_ms: int, config: Configuration, last: int = 0) -> Batch:
    """Make a batch whose only entry sets the cluster's configuration to `config`. If `last` is above `index`, the entry
    spans all indexes up to `last`: see `begins_cluster`."""
    last = max(index, last)
    text = strict_json.encode(config.to_json())
    data = b'{"first":%d,"last":%d,"term":%d,"at":%d,"config":%b}' % (index, last, term, at_ms, text)
    return Batch(index, last, term, data, at_ms, None, config)


def begins_cluster(batch: Batch) -> bool:
    """Whether `batch` is the first one of a cluster that was restored or recovered from an old cluster's data.

    Its single entry spans many indexes, so that no revision that the old cluster may have issued is used twice.
    """
    return batch.config is not None and batch.last > batch.first


def decode_batch(data: bytes) -> Batch:
    """The batch that `data` encodes, with its commands. Raises BadRequest if it is malformed."""
    value = strict_json.decode_trusted(data)
    try:
        first = value["first"]
        last = value["last"]
        term = value["term"]
        at_ms = value["at"]
        config: Configuration | None = None
        commands: list[Command] | None = None
        if "config" in value:
            config = Configuration.from_json(value["config"])
            count = max(1, last - first + 1)
        else:
            commands = value["entries"]
            count = len(value["entries"])
            if count == 1 and len(data) > LARGE_BYTES:
                commands = [with_text(commands[0], data[data.index(b'"entries":[') + 11 : -2])]
            if len(data) > count * LONG_ENTRY_BYTES and strict_json.BACKSLASH not in data:
                _quote_strings(commands)
        if not (type(first) is type(last) is type(term) is type(at_ms) is int and count and last - first + 1 == count):
            raise ValueError("invalid or inconsistent header fields")
        if not (first > 0 and last < WHOLE_MAX and 0 <= term < WHOLE_MAX and 0 <= at_ms < WHOLE_MAX):
            raise ValueError("index, term or timestamp out of range")
    except (KeyError, TypeError, ValueError) as error:
        raise BadRequest(f"invalid batch of log entries: {_short_repr(error)}") from None
    return Batch(first, last, term, data, at_ms, commands, config)


def with_text(command: Command, entry: bytes) -> Command:
    """Return `command`, which was decoded from `entry`. If it puts a large value, replace that value with its JSON
    bytes from `entry`. The state machine stores values as JSON, and encoding a large one again could take half a
    second."""
    if len(entry) <= LARGE_BYTES:
        return command
    if command[OP] in WRAPPERS:
        head = strict_json.encode(command[:INNER])[:-1] + b","
        if entry.startswith(head):
            return [*command[:INNER], with_text(command[INNER], entry[len(head) : -1])]
    elif command[OP] == "put":
        head = b'["put",%b,' % strict_json.encode_string(command[KEY])
        options = command[PLAIN_PUT_LENGTH:]
        tail = b",%b]" % strict_json.encode(*options) if options else b"]"
        if entry.startswith(head) and entry.endswith(tail):
            return ["put", command[KEY], entry[len(head) : -len(tail)], *options]
    return command


def _quote_strings(commands: list[Command]) -> None:
    """Replace each string value that `commands` put with its JSON bytes. The caller has checked that the batch has no
    backslash, so adding quotes is enough. That saves the state machine a search for characters to escape."""
    for command in commands:
        match command:
            case ["put", _, str(value), *_]:
                command[PUT_VALUE] = b'"%b"' % value.encode()
            case [op, *_, inner] if op in WRAPPERS:
                _quote_strings([inner])


# --- messages -----------------------------------------------------------------------------------------------------


def encode_message(message: Message) -> bytes:
    """`message` as a JSON object."""
    if type(message) is Append:
        return _encode_append(message)
    if type(message) is AppendReply:  # very frequent, and this is five times as fast as `_encode_fields`
        return _APPEND_REPLY % (
            message.term,
            _BOOLS[message.ok],
            message.match,
            message.round,
            message.rejected,
            message.hint_index,
            message.hint_term,
            b"" if message.digest is None else b"," + _encode_digest(message.digest),
        )
    if type(message) is InstallSnapshot:
        # The data come last, so that the reader finds them without decoding them as JSON. Hexadecimal is longer than
        # base64, but Python decodes it five times as fast.
        return b'%b,"data":"%b"}' % (_encode_fields(message)[:-1], binascii.hexlify(message.data))
    if type(message) is Forward:
        return b'{"m":"forward","term":%d,"ticket":%d,"deadlines":%b,%b%b}' % (
            message.term,
            message.ticket,
            strict_json.encode(message.deadlines_ms),
            b'"small":true,' if message.small else b"",
            _encode_sized_list(b"entries", message.entries),
        )
    if type(message) is ForwardReply:
        return b'{"m":"forwarded","ticket":%d,%b}' % (message.ticket, _encode_sized_list(b"replies", message.replies))
    return _encode_fields(message)


def decode_message(payload: bytes, src: str, dst: str) -> Message:
    """The message that member `src` sent to `dst` as `payload`. Raises BadRequest if it is malformed."""
    if plain := _PLAIN_REPLY.fullmatch(payload):
        return AppendReply(src, dst, int(plain[1]), True, int(plain[2]), int(plain[3]))
    try:
        if payload.startswith(b'{"m":"append",'):
            return _decode_append(payload, src, dst)
        if payload.startswith(b'{"m":"forward",'):
            return _decode_forward(payload, src, dst)
        if payload.startswith(b'{"m":"forwarded",'):
            value, replies = _split_sized_list(payload, b"replies")
            return ForwardReply(src, dst, _whole(value["ticket"]), replies)
        if payload.startswith(b'{"m":"install",'):
            head, _, data = payload.partition(b',"data":"')
            if not data.endswith(b'"}'):
                raise ValueError("missing snapshot data")
            return _decode_fields(
                strict_json.decode_trusted(head + b"}"), src, dst, binascii.unhexlify(memoryview(data)[:-2])
            )
        value = strict_json.decode_trusted(payload)
        if type(value) is not dict:
            raise ValueError("expected a JSON object")
        return _decode_fields(value, src, dst)
    except (KeyError, TypeError, ValueError, IndexError, AttributeError) as error:
        raise BadRequest(f"invalid message from a peer: {_short_repr(error)}") from None


def _encode_append(m: Append) -> bytes:
    extra = b""
    if m.digest is not None:
        extra += _encode_digest(m.digest) + b","
    if m.acknowledged:
        extra += b'"acknowledged":%d,"spare":%b,' % (m.acknowledged, _BOOLS[m.dispensable])
    if m.prev_at_ms is not None:
        extra += b'"prev_at":%d,' % m.prev_at_ms
    texts = []
    sizes = []
    for batch in m.batches:
        texts.append(batch.data)
        sizes.append(b"%d" % len(batch.data))
    # `_encode_sized_list` would copy the batches once more, and they may be large.
    head = b'{"m":"append","term":%d,"prev":[%d,%d],"commit":%d,"round":%d,%b"sizes":[%b],"batches":[' % (
        m.term,
        m.prev_index,
        m.prev_term,
        m.commit,
        m.round,
        extra,
        b",".join(sizes),
    )
    return _end_with_list(head, texts)


def _decode_append(payload: bytes, src: str, dst: str) -> Append:
    if strict_json.LF in payload:
        raise ValueError("unexpected line feed")  # the batches go into the log file, which has one record per line
    if plain := _PLAIN_APPEND.match(payload):
        term, prev_index, prev_term, commit, round_, size = map(int, plain.groups(b"0"))
        begin = plain.end()
        if payload[begin + size :] == b"]}":
            batch = (decode_batch(payload[begin:-2]),) if size else ()
            return Append(src, dst, term, prev_index, prev_term, commit, round_, batch)
    value, texts = _split_sized_list(payload, b"batches")
    prev_index, prev_term = value["prev"]
    prev = (_whole(prev_index), _whole(prev_term))
    term = _whole(value["term"])
    commit = _whole(value["commit"])
    round_ = _whole(value["round"])
    batches = tuple(map(decode_batch, texts))
    acknowledged = _whole(value.get("acknowledged", 0))
    dispensable = value.get("spare") is True  # on the wire, `dispensable` is called "spare"
    digest = _digest(value.get("digest"))
    prev_at_ms = _whole(value["prev_at"]) if "prev_at" in value else None
    return Append(src, dst, term, *prev, commit, round_, batches, digest, acknowledged, dispensable, prev_at_ms)


def _decode_forward(payload: bytes, src: str, dst: str) -> Forward:
    value, entries = _split_sized_list(payload, b"entries")
    deadlines_ms = tuple(map(_whole, value["deadlines"]))
    if len(deadlines_ms) != len(entries):
        raise ValueError("expected one deadline per entry")
    commands = tuple(map(strict_json.decode_trusted, entries))
    is_small = value.get("small") is True
    return Forward(src, dst, _whole(value["term"]), _whole(value["ticket"]), deadlines_ms, entries, commands, is_small)


def _encode_sized_list(name: bytes, texts: Sequence[bytes]) -> bytes:
    """Encode the last two fields of a message: `sizes`, and the list `name` of the already encoded `texts`.
    `_split_sized_list` is the inverse."""
    sizes = b",".join([b"%d" % len(text) for text in texts])
    return b'"sizes":[%b],"%b":[%b]' % (sizes, name, b",".join(texts))


def _split_sized_list(payload: bytes, name: bytes) -> tuple[dict[str, Any], tuple[bytes, ...]]:
    """Split a message that ends in the list `name`. Returns its other fields, decoded, and the list's items as bytes.

    The caller must decode each item separately. `[1` and `2]` are valid JSON when a comma joins them, but neither may
    reach the log.
    """
    begin = payload.index(b',"%b":[' % name)
    value = strict_json.decode_trusted(payload[:begin] + b"}")
    position = begin + len(name) + 5
    texts: list[bytes] = []
    for size in value["sizes"]:
        texts.append(payload[position : position + size])
        position += size + 1  # skip the comma or the closing bracket after the item
    if payload[position - bool(texts) :] != b"]}":
        raise ValueError("the declared sizes don't match the payload")
    return value, tuple(texts)


# --- fields -------------------------------------------------------------------------------------------------------


def _whole(value: Any, bound: int = WHOLE_MAX) -> int:
    if type(value) is not int or not 0 <= value < bound:
        raise ValueError(f"expected a non-negative integer below {bound}, got {_short_repr(value)}")
    return value


def _digest(value: Any) -> Digest | None:
    if value is None:
        return None
    index, digest, agreed = value
    return _whole(index), _whole(digest, 1 << 64), agreed is True


def _encode_digest(digest: Digest) -> bytes:
    return b'"digest":[%d,%d,%b]' % (digest[0], digest[1], _BOOLS[digest[2]])


def _of_type(cls: type[Any]) -> Callable[[Any], Any]:
    def checked(value: Any) -> Any:
        if type(value) is not cls:
            raise ValueError(f"expected {cls.__name__}, got {_short_repr(value)}")
        return value

    return checked


_CHECKS: Final[dict[str, Callable[[Any], Any]]] = {
    "int": _whole,
    "str": _of_type(str),
    "bool": _of_type(bool),
    "dict[str, Any]": _of_type(dict),
    "Digest | None": _digest,
}
_KINDS: Final[dict[str, type[Any]]] = {
    "append_reply": AppendReply,
    "vote": VoteRequest,
    "vote_reply": VoteReply,
    "election": ElectionRequest,
    "election_reply": ElectionReply,
    "timeout_now": TimeoutNow,
    "read": ReadRequest,
    "read_reply": ReadReply,
    "install": InstallSnapshot,
    "install_reply": SnapshotReply,
    "install_request": SnapshotRequest,
    "call": Call,
    "call_reply": CallReply,
    "newcomer": Newcomer,
    "leaving": Leaving,
    "disk_full": DiskFull,
}
_NAMES: Final = {cls: name for name, cls in _KINDS.items()}
_FIELDS: Final = {
    cls: {field.name: _CHECKS[str(field.type)] for field in fields(cls) if field.name not in ("src", "dst", "data")}
    for cls in _KINDS.values()
}


def _encode_fields(message: Message) -> bytes:
    return strict_json.encode({"m": _NAMES[type(message)], **{n: getattr(message, n) for n in _FIELDS[type(message)]}})


def _decode_fields(value: dict[str, Any], src: str, dst: str, *data: bytes) -> Message:
    """Build a message from the decoded JSON object `value`, and check each field's type and range. Only a snapshot
    chunk has `data`."""
    cls = _KINDS.get(value["m"])
    if cls is None:
        raise ValueError(f"unknown message type {_short_repr(value['m'])}")
    if cls is ElectionReply and value["answer"] not in ("leader", "alive", "yield"):
        raise ValueError(f"invalid election reply {_short_repr(value['answer'])}")
    values = {name: check(value[name]) for name, check in _FIELDS[cls].items() if name in value}
    if data:
        values["data"] = data[0]
    return cls(src, dst, **values)  # type: ignore[no-any-return]


def _short_repr(value: object) -> str:
    """The `repr` of `value`, cut to 100 characters for use in an error message."""
    text = repr(value)
    return text if len(text) <= 100 else text[:100] + "…"
