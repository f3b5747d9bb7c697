"""Sends each request to Consul and to a front, and refuses answers that differ in more than the `EXCEPTIONS`."""

from __future__ import annotations

import json
import random
import re
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from tests.programs.reference_answers import Answer, Numbering, Request, shortened
from tests.support.consul import Reply

Send = Callable[[str, str, bytes | None], Reply]

WRITES = ("set", "cas", "lock", "unlock")
DELETES = ("delete", "delete-cas", "delete-tree")

EXCEPTIONS = [
    # These words come from Go's JSON decoder and its parser of durations.
    (400, r"(?<=^Request decode failed: ).*|(?<=^Failed to parse body: ).*"),
    (500, r"(?<= invalid: time: ).*"),
    # Go's server adds a link to a redirect, and refuses a path without saying why.
    (301, r"^<a href=.*"),
    (400, r"^The path has an unprintable character.*"),
    # Consul 1.7.3 allows 64 operations. Later versions and the front allow 128.
    (413, r"(?<= > )(64|128)"),
    # The front says "is too large", which OpenTofu looks for. Consul names the size and its own manual.
    (413, r"(?<=^Request body)( is|\(\d+ bytes\))| See https:.*"),
]
"""The parts of error texts that are not compared, by status. There are two more exceptions: `mend_identical_writes`,
and the headers of a 500, which Consul sometimes fills from an empty result. Two faults of Consul 1.7.3 with prefixes are
avoided, in `Requests.prefix` and `Requests.commit`."""


class Difference(AssertionError):
    """Consul and ddb answered a request differently."""


class Comparison:
    """One run against servers that hold no keys and no sessions at first. `kinds` counts the kinds of answers."""

    def __init__(self, seed: int, consul: Send, fronts: Sequence[Send]) -> None:
        self.seed = seed
        self.kinds: Counter[str] = Counter()
        self.log: list[str] = []
        self.theirs = Numbering()
        self.ours = Numbering()
        self._consul = consul
        self._fronts = fronts
        self._random = random.Random(f"fronts {seed}")

    def ask(self, request: Request) -> Answer:
        """The answer on which both agree. Raises Difference."""
        position = self._random.randrange(len(self._fronts))
        self.log.append(f"{len(self.log):5} front {position}: {request}")
        expected = _ask(self._send_to_consul, self.theirs, request)
        seen = _ask(self._fronts[position], self.ours, request)
        if repr(seen) != repr(expected):  # to Python, 1 equals 1.0 and True
            raise Difference(f"seed {self.seed}: {request}\nConsul: {shortened(expected)}\nddb:    {shortened(seen)}")
        self.log[-1] += f" -> {expected.status} {expected.body!r:.100}"
        return expected

    def _send_to_consul(self, method: str, target: str, body: bytes | None) -> Reply:
        if not target.startswith("/v1/txn"):
            return self._consul(method, target, body)
        before = self._consul("GET", "/v1/kv/?recurse", None)
        reply = self._consul(method, target, body)
        if reply.status != 200 or not reply.json["Results"]:
            return reply
        answer = reply.json
        mend_identical_writes(before.json if before.body else [], json.loads(body or b""), answer["Results"])
        self.kinds["txn: identical write"] += answer != reply.json
        return replace(reply, body=json.dumps(answer).encode())


def _ask(send: Send, numbering: Numbering, request: Request) -> Answer:
    began = time.monotonic()
    reply = send(*numbering.encode(request))
    answer = numbering.decode(request, reply, time.monotonic() - began)
    for status, pattern in EXCEPTIONS:
        if answer.status == status and isinstance(answer.body, str):
            answer.body = re.sub(pattern, "", answer.body, flags=re.DOTALL)
    if answer.status == 500:
        answer.headers = {}
    return answer


def mend_identical_writes(before: list[Any], operations: list[Any], results: list[Any]) -> None:
    """A write that changes nothing keeps the key's ModifyIndex, but in a transaction Consul 1.7.3 reports a new one.
    Put the stored one into the `results`, as later versions do."""
    entries = {entry["Key"]: entry for entry in before}
    remaining = (result["KV"] for result in results)
    for operation in operations:
        fields = {name.lower(): value for part in operation.values() for name, value in part.items()}
        verb, key = fields["verb"], fields.get("key", "")
        covered = [other for other in entries if (other.startswith(key) if verb.endswith("-tree") else other == key)]
        if verb in WRITES:
            result = next(remaining)
            written = {**result, "Value": fields.get("value") or None}
            if key in entries and entries[key] == {**written, "ModifyIndex": entries[key]["ModifyIndex"]}:
                result["ModifyIndex"] = entries[key]["ModifyIndex"]
            else:
                entries[key] = written
        elif verb in DELETES:
            for other in covered:
                del entries[other]
        else:
            for _ in covered:
                next(remaining)
