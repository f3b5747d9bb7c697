"""Seeded random requests. They depend only on the seed and on the renumbered answers, so a seed repeats its run."""

from __future__ import annotations

import base64
import random
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from tests.programs.reference_answers import NO_INDEX, NO_SESSION, Answer, Name, Request
from tests.programs.reference_bad_input import BAD_INPUT
from tests.programs.reference_comparison import Comparison

NODE = "reference"
WORDS = (
    "a",
    "ab",
    "B",
    '"q"',
    "it's",
    "C:\\new",
    "\\u0041",
    "\U0001f600",
    "é",
    "\uff5e",
    "100%",
    "%2F",
    " ",
    "a b+c",
    "?x=1&y#z",
    "<&>",
    "{}[],:;",
    ".x",
)
ODD_WORDS = ("tab\t", "line\n", "\0", "\x1b", "\x9b", "\x85", "/", ".", "..")
"""Only a transaction can write keys with these. In a URL, Consul refuses or redirects them."""
VALUES = (
    b"",
    b"",
    b"x",
    b"x",
    b'"hi"',
    b"null",
    b'x","Flags":9,"y":"',
    b"C:\\new\\",
    b"%41 +",
    b" \r\n",
    b"\0",
    b"\xff\xfe\x80",
    b"\xed\xa0\x80",
    "\U0001f600\u2028\ufeff".encode(),
    bytes(range(256)),
    b"long " * 8000,
)
FLAGS = (0, 1, 2**53 + 1, 0x2DDCCBC058A50C18, 2**63, 2**64 - 1)
VERBS = {
    "set": 6,
    "cas": 3,
    "lock": 3,
    "unlock": 2,
    "get": 3,
    "get-tree": 2,
    "check-index": 3,
    "check-session": 3,
    "check-not-exists": 3,
    "delete": 2,
    "delete-cas": 2,
    "delete-tree": 1,
}
OPTIONS_OF_READS = (
    {"stale": None},
    {"consistent": None},
    {"dc": "dc1"},
    {"raw": None},
    {"recurse": None},
    {"wait": "1m"},
    {"index": 0},
)

STEPS_WITH_SAME_KEYS = 100
"""New keys follow long before a lock delay of 60 s ends, which it does at a different moment on each side."""
SESSIONS_MAX = 4
SHORT_WAIT_MS = 40
LONG_WAIT_MS = 20_000


class Requests:
    """Draws requests, has them compared, and counts what happened in `comparison.kinds`."""

    def __init__(self, comparison: Comparison) -> None:
        self.comparison = comparison
        self.random = random.Random(comparison.seed)
        self.keys: list[str] = []
        self.entries: dict[str, Any] = {}
        self.sessions: list[Name] = []
        self.ended: list[Name] = []
        self.reads: list[tuple[Request, Answer, Name]] = []

    def run(self, steps: int) -> None:
        """Take `steps` steps of a few requests each. Raises Difference."""
        weights = {
            self.get: 14,
            self.put: 14,
            self.acquire: 12,
            self.release: 5,
            self.delete: 6,
            self.txn: 18,
            self.rewrite: 4,
            self.create: 5,
            self.brief_session: 1,
            self.destroy: 4,
            self.read_session: 6,
            self.block: 7,
            self.redirect: 1,
            self.bad_input: 4,
        }
        for step in range(steps):
            if step % STEPS_WITH_SAME_KEYS == 0:
                self.draw_keys(f"{self.comparison.seed}.{step}")
            self.random.choices(list(weights), list(weights.values()))[0]()

    # Sending

    def ask(self, kind: str, request: Request) -> Answer:
        answer = self.comparison.ask(request)
        self.count(f"{kind}: {answer.body if isinstance(answer.body, bool) else answer.status}")
        return answer

    def write(self, kind: str, request: Request) -> Answer:
        """Compare all keys after the request, too, so that a wrong effect shows at once."""
        answer = self.ask(kind, request)
        everything = self.comparison.ask(Request("GET", "kv/", {"recurse": None}))
        self.entries = {entry["Key"]: entry for entry in everything.body or []}
        return answer

    def read(self, kind: str, request: Request) -> tuple[Answer, Name]:
        """The answer, and the name of its X-Consul-Index."""
        answer = self.ask(kind, request)
        index = Name("answer", len(self.comparison.log) - 1)
        if answer.status in (200, 404):
            self.reads = [*self.reads[-15:], (request, answer, index)]
        return answer, index

    def count(self, kind: str) -> None:
        self.comparison.kinds[kind] += 1

    # Drawing

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def draw_keys(self, mark: str) -> None:
        """A few keys that no earlier step has used. Some are prefixes of others."""
        root = self.random.choice(WORDS) + mark
        one, two, three = self.random.sample(WORDS, 3)
        ends = ["", "/", one, f"/{one}", f"/{two}", f"/{one}/{two}", f"/{one}/{three}/"]
        self.keys = [root + end for end in [*ends, f"/{self.random.choice(ODD_WORDS)}"]]

    def key(self) -> str:
        return self.random.choice(self.keys)

    def held_key(self) -> str:
        held = [key for key in self.keys if "Session" in self.entries.get(key, {})]
        return self.random.choice(held) if held and self.chance(0.7) else self.key()

    def prefix(self, key: str) -> str:
        prefix = key[: self.random.randint(0, len(key))] if self.chance(0.3) else key
        return prefix.removesuffix("\0")  # Consul 1.7.3 ends each key with a NUL, so the prefix "a\0" would cover "a"

    def index(self, key: str) -> Name | int:
        """The right index for a `cas`, or 0, or a stale one, or one that no key has."""
        entry = self.entries.get(key)
        if self.chance(0.6):
            return entry["ModifyIndex"] if entry else 0
        others = [other[name] for other in self.entries.values() for name in ("CreateIndex", "ModifyIndex")]
        return self.random.choice([0, NO_INDEX, *([entry["CreateIndex"]] if entry else []), *others[-2:]])

    def session(self, key: str = "") -> Name | str:
        """The key's holder, or another session, or one that has ended or never existed."""
        if "Session" in self.entries.get(key, {}) and self.chance(0.6):
            return self.entries[key]["Session"]
        if self.sessions and self.chance(0.88):
            return self.random.choice(self.sessions)
        return self.random.choice([NO_SESSION, *self.ended[-2:]])

    def switch(self, name: str) -> dict[str, Any]:
        """A switch counts by its presence."""
        return {name: self.random.choice([None, None, "", "true", "false"])}

    def spelled(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Names in JSON are case-insensitive."""
        spell = self.random.choice([str, str, str, str.lower, str.upper])
        return {spell(name): value for name, value in fields.items()}

    def path(self, key: str) -> str:
        return "kv/" + quote(key, safe=self.random.choice(["/", "/", "/+&=:,;'", ""]))

    # Keys

    def get(self) -> None:
        kind = self.random.choice(["get", "get", "raw", "recurse", "recurse", "keys", "separator"])
        key = self.key() if kind in ("get", "raw") else self.prefix(self.key())
        query = {} if kind == "get" else self.switch("keys" if kind == "separator" else kind)
        if kind == "separator":
            query["separator"] = self.random.choice(["/", "/", "", self.key()[-2:], self.random.choice(WORDS)])
        if self.chance(0.3):
            query |= self.random.choice(OPTIONS_OF_READS)
        self.read(kind, Request("GET", self.path(key), query))

    def put_with(self, kind: str, key: str, query: dict[str, Any]) -> Answer:
        if self.chance(0.4):
            query["flags"] = self.random.choice(FLAGS)
        return self.write(kind, Request("PUT", self.path(key), query, self.random.choice(VALUES)))

    def put(self) -> None:
        key = self.key()
        if self.chance(0.5):
            self.put_with("put", key, {})
        else:
            index = self.index(key)
            self.put_with("cas 0" if index == 0 else "cas", key, {"cas": index})

    def acquire(self) -> None:
        key = self.key()
        is_free = "Session" not in self.entries.get(key, {})
        self.put_with("acquire free key" if is_free else "acquire held key", key, {"acquire": self.session(key)})

    def release(self) -> None:
        key = self.held_key()
        self.put_with("release", key, {"release": self.session(key)})

    def delete(self) -> None:
        key = self.key()
        kind = self.random.choice(["delete", "delete cas", "delete cas", "delete recurse"])
        if kind == "delete recurse":
            self.write(kind, Request("DELETE", self.path(self.prefix(key)), self.switch("recurse")))
        else:
            self.write(kind, Request("DELETE", self.path(key), {} if kind == "delete" else {"cas": self.index(key)}))

    def rewrite(self) -> None:
        """Write what a key holds already."""
        key = self.held_key()
        if (entry := self.entries.get(key)) is None:
            return
        if self.chance(0.5):
            query = {"flags": entry["Flags"], **({"acquire": entry["Session"]} if "Session" in entry else {})}
            self.write("put", Request("PUT", self.path(key), query, base64.b64decode(entry["Value"] or "")))
            if self.entries[key] == entry:
                self.count("put: identical write")
        else:
            same = self.operation("lock" if "Session" in entry else self.random.choice(["set", "cas"]), key)
            same |= {name: entry[name] for name in ("Value", "Flags", "Session") if name in entry}
            self.commit([same, *(self.operation(self.verb(), key) for _ in range(self.random.randrange(2)))])

    # Transactions

    def verb(self) -> str:
        return self.random.choices(list(VERBS), list(VERBS.values()))[0]

    def operation(self, verb: str, key: str) -> dict[str, Any]:
        operation: dict[str, Any] = {"Verb": verb, "Key": self.prefix(key) if verb.endswith("-tree") else key}
        if verb in ("set", "cas", "lock", "unlock"):
            if self.chance(0.9):
                operation["Value"] = base64.b64encode(self.random.choice(VALUES)).decode()
            if self.chance(0.4):
                operation["Flags"] = self.random.choice(FLAGS)
        # Verbs ignore the fields that they don't need.
        if verb in ("cas", "delete-cas", "check-index") or self.chance(0.05):
            operation["Index"] = self.index(key)
        if verb in ("lock", "unlock", "check-session") or self.chance(0.05):
            operation["Session"] = self.session(key) if self.chance(0.95) else ""
        return operation

    def txn(self) -> None:
        key = self.held_key()
        shape = self.random.choice(["any keys", "any keys", "one key", "one key", "delete, set", "delete-tree, set"])
        verbs = [self.verb() for _ in range(self.random.choice([1, 1, 2, 2, 3, 6]))]
        if shape.endswith(", set"):
            verbs = [*shape.split(", "), *verbs[1:]]
        operations = [self.operation(verb, self.held_key() if shape == "any keys" else key) for verb in verbs]
        if self.commit(operations) and len(operations) > 1:
            self.count(f"txn of {shape}: 200")

    def commit(self, operations: list[dict[str, Any]]) -> bool:
        for operation in operations[1:]:
            # Consul 1.7.3 crashes soon after a transaction that writes and then deletes the tree of the empty prefix.
            if operation["Verb"] == "delete-tree" and not operation["Key"]:
                operation["Key"] = self.keys[0]
        body = [self.spelled({"KV": self.spelled(operation)}) for operation in operations]
        answer = self.write("txn", Request("PUT", "txn", body=body))
        if answer.status == 200:
            for operation in operations:
                self.count(f"verb {operation['Verb']}: done")
        elif answer.status == 409:
            for error in answer.body["Errors"]:
                self.count(f"verb {operations[error['OpIndex']]['Verb']}: failed")
            if len(answer.body["Errors"]) > 1:
                self.count("txn: several errors")
        return answer.status == 200

    # Sessions

    def create(self) -> None:
        if len(self.sessions) == SESSIONS_MAX:
            self.destroy()
            return
        # No session expires during a run, and no lock delay ends while its key is in use.
        choices = {
            "Name": WORDS + ODD_WORDS,
            "Node": [NODE],
            "TTL": ["", "0s", "1h", "3600.0s", "1h30m", "24h"],
            "Behavior": ["release", "delete", "delete", ""],
            "Checks": [[], ["serfHealth"]],
        }
        settings = {name: self.random.choice(values) for name, values in choices.items() if self.chance(0.7)}
        settings["LockDelay"] = self.random.choice(["0s", "0s", "0ms", 0, "60s", "1m", 60, 60 * 10**9])
        self.sessions.append(
            self.ask("create", Request("PUT", "session/create", body=self.spelled(settings))).body["ID"]
        )

    def brief_session(self) -> None:
        """A session that locks nothing and ends at once may have short times, like the default lock delay."""
        delay = self.random.choice([None, "1ms", "20.0s", "5000ms", "2m", 5, 999, 1000])
        body = self.random.choice([None, {}, {"TTL": "10s"}, {"LockDelay": delay}, {"LockDelay": delay}])
        session = self.ask("create", Request("PUT", "session/create", body=body)).body["ID"]
        self.ask("info", Request("GET", "session/info/", session=session))
        self.ask("destroy", Request("PUT", "session/destroy/", session=session))

    def destroy(self) -> None:
        session = self.session(self.held_key())
        held = [key for key, entry in self.entries.items() if entry.get("Session") == session]
        self.write("destroy", Request("PUT", "session/destroy/", session=session))
        if isinstance(session, Name) and session in self.sessions:
            self.sessions.remove(session)
            self.ended.append(session)
        for key in held:
            self.count("destroy: key released" if key in self.entries else "destroy: key deleted")
            if key in self.keys and self.chance(0.5):
                self.put_with("acquire after destroy", key, {"acquire": self.session()})

    def read_session(self) -> None:
        kind = self.random.choice(["renew", "renew", "info", "list", "node"])
        if kind == "renew":
            self.ask(kind, Request("PUT", "session/renew/", session=self.session() if self.chance(0.7) else NO_SESSION))
        elif kind == "info":
            self.read(kind, Request("GET", "session/info/", session=self.session()))
        else:
            node = self.random.choice([NODE, NODE, "other"])
            self.read(kind, Request("GET", "session/list" if kind == "list" else f"session/node/{node}"))

    # The rest

    def block(self) -> None:
        """Repeat an earlier read as a blocking query."""
        if not self.reads:
            return
        request, earlier, index = self.random.choice(self.reads)
        answer, current = self.read("again", request)
        moved_by = self.comparison.theirs.resolve(current) - self.comparison.theirs.resolve(index)
        wait_ms = SHORT_WAIT_MS
        if answer.body != earlier.body and moved_by > 0:
            wait_ms = LONG_WAIT_MS
        elif answer.body != earlier.body or moved_by != 0 or answer.status != 200:
            # Consul may wake a query although its answer is the same, so only the newest index is sure to block.
            index = current
        notes = self.comparison.ask(replace(request, query={**request.query, "index": index}, wait_ms=wait_ms)).notes
        what = "sessions" if request.path.startswith("session/") else "key" if request.reads_one_key else "prefix"
        self.count(f"block on {what}: {'waited' if notes['waited'] else 'at once'}, index {notes['index']}")

    def redirect(self) -> None:
        word = quote(self.random.choice(WORDS))
        path = self.random.choice(
            ["kv", f"kv//{word}", f"kv/{word}//b/", f"kv/a/../{word}", f"kv/./{word}", f"kv/{word}/.."]
        )
        query = self.random.choice([{}, {"recurse": None}, {"flags": 1}])
        self.write("redirect", Request(self.random.choice(["GET", "PUT", "DELETE"]), path, query))

    def bad_input(self) -> None:
        self.write("bad input", self.random.choice(BAD_INPUT))
