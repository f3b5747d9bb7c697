"""Listings are complete and show one revision, however many pages they take."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

import pytest

import ddb
from ddb import errors
from ddb.client.aio import listings as aio_listings
from ddb.client.generated import listings
from ddb.protocol.commands import SCAN_BYTES_MAX, SCAN_LIMIT_MAX
from ddb.security.credentials import Credentials, hash_token
from ddb.state.history import LOOKED_AT_MAX
from tests.support.either_client import Program
from tests.support.fake_server import FakeServer
from tests.support.harness import Cluster
from tests.support.timeouts import HANG_S, HOUR_S

P = 'a"\\😀/'
ACCOUNTS = {f"{P}{n:02}": [n, b"\xff"] for n in range(25)}
FIRST, *_, LAST = ACCOUNTS


@pytest.fixture
def db(do: Program, alone: Cluster, client: ddb.Client) -> Any:
    return do.connect(alone.addresses)


@pytest.fixture
def tune(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Makes pages of 10 rows, and returns a function that sets further limits."""

    def tune(**constants: int) -> None:
        for module, name in itertools.product((listings, aio_listings), constants):
            monkeypatch.setattr(module, name, constants[name])

    tune(SCAN_LIMIT_MAX=10, HISTORY_LIMIT_MAX=10)
    return tune


def take(do: Program, rows: Any, count: int | None = None) -> list[Any]:
    """Return the next `count` of the `rows` of either client, or all."""

    async def collect() -> list[Any]:
        found: list[Any] = []
        while len(found) != count and (row := await anext(rows, ...)) is not ...:
            found.append(row)
        return found

    return list(itertools.islice(rows, count)) if do.module is ddb else do(collect())


def before_each_request(db: Any, action: Callable[[int], object]) -> list[dict[str, Any]]:
    """Run `action` before each request of `db`, with the number of earlier ones. Returns the list of requests."""
    sent: list[dict[str, Any]] = []
    call = db.call

    def noting(request: dict[str, Any], **options: Any) -> Any:
        action(len(sent))
        sent.append({**request, **options})
        return call(request, **options)

    db.call = noting
    return sent


def flood(client: ddb.Client) -> None:
    """Change so many keys at the end of the range that a node no longer reads it at an earlier revision."""
    client.update({f"{P}z{n}": 0 for n in range(LOOKED_AT_MAX + 1)})
    client.delete_prefix(P + "z")


def test_scan_and_history_return_more_than_a_page(do: Program, db: Any, client: ddb.Client) -> None:
    first = client.put("k/0", 0).rev
    for part in range(11):
        client.update({f"k/{part}/{n}": n for n in range(1000)})
    found = do(db.scan("k/"))
    assert (len(found.items), found.more) == (11_001, False)
    assert len(do(db.scan("k/", limit=SCAN_LIMIT_MAX + 1)).items) == SCAN_LIMIT_MAX + 1
    assert len(do(db.history(prefix="k/", from_rev=first)).changes) == 11_001


@pytest.mark.slow
def test_a_limit_is_reached_with_large_values(do: Program, db: Any, client: ddb.Client) -> None:
    first = min(client.put(f"k/{n}", "x" * (SCAN_BYTES_MAX // 2)).rev for n in range(5))
    with client.pipeline() as pipe:
        later = pipe.scan("k/", limit=4)
    for found in (do(db.scan("k/", limit=4)), do(db.history(prefix="k/", from_rev=first, limit=4)), later.result):
        assert ([row.key for row in found], found.more) == (["k/0", "k/1", "k/2", "k/3"], True)


@pytest.mark.parametrize("limit", [1, 10, 12, 25, 26])
def test_a_loop_that_pages_by_hand_gets_each_row_once(
    do: Program, db: Any, client: ddb.Client, tune: Any, limit: int
) -> None:
    tune(KEYS_MAX=5, BYTES_MAX=5)  # they don't apply with a limit
    first = min(client.put(key, value).rev for key, value in ACCOUNTS.items())
    scans = [do(db.scan(P, limit=limit))]
    while scans[-1].more:
        scans.append(do(db.scan(P, start=scans[-1].items[-1].key + "\0", limit=limit)))
    histories = [do(db.history(prefix=P, from_rev=first, limit=limit))]
    while histories[-1].more:
        histories.append(do(db.history(prefix=P, from_rev=histories[-1].changes[-1].rev + 1, limit=limit)))
    for pages in (scans, histories):
        assert [[row.key for row in page] for page in pages] == [
            *map(list, itertools.batched(ACCOUNTS, limit, strict=False))
        ]


@pytest.mark.parametrize("limit", [0, -1, True, 1.5, "5"])
def test_a_limit_must_be_a_positive_whole_number(do: Program, db: Any, limit: Any) -> None:
    for method in (db.scan, db.history, db.pipeline().scan):
        with pytest.raises(errors.BadRequest, match="`limit` must be a whole number of 1 or more"):
            do(method(limit=limit))


READS: dict[str, tuple[Callable[[Program, Any], Any], Any]] = {
    "scan": (lambda do, db: [(one.key, one.value) for one in do(db.scan(P))], [*ACCOUNTS.items()]),
    "stale": (lambda do, db: [one.value for one in do(db.scan(P, read="stale"))], [*ACCOUNTS.values()]),
    "reverse": (lambda do, db: [one.value for one in do(db.scan(P, reverse=True))], [*ACCOUNTS.values()][::-1]),
    "items": (lambda do, db: take(do, db.items(P)), [*ACCOUNTS.items()]),
    "keys": (lambda do, db: take(do, db.keys(P)), [*ACCOUNTS]),
    "values": (lambda do, db: take(do, db.values(P)), [*ACCOUNTS.values()]),
    "the client": (lambda do, db: take(do, iter(db) if do.module is ddb else aiter(db)), [*ACCOUNTS]),
}


@pytest.mark.parametrize("name", READS)
def test_writes_between_pages_do_not_show(do: Program, db: Any, client: ddb.Client, tune: Any, name: str) -> None:
    client.update(ACCOUNTS)
    client.put(LAST, ACCOUNTS[LAST], ttl_s=HOUR_S)

    def write(number: int) -> None:
        if number:
            client.update({FIRST: number, LAST: number, P + "00+": 0, P + "23+": 0})
            client.delete(P + "12")

    sent = before_each_request(db, write)
    read, expected = READS[name]
    assert read(do, db) == expected and len(sent) == 3


@pytest.mark.parametrize("reverse", [False, True])
def test_the_history_ends_at_the_revision_of_its_first_page(
    do: Program, db: Any, client: ddb.Client, tune: Any, reverse: bool
) -> None:
    revs = [client.put(key, value).rev for key, value in ACCOUNTS.items()]
    before_each_request(db, lambda number: number and client.put(FIRST, 0))
    found = do(db.history(prefix=P, from_rev=revs[0], reverse=reverse))
    assert ([one.rev for one in found], found.rev, found.more) == (sorted(revs, reverse=reverse), revs[-1], False)
    assert [one.rev for one in do(db.history(prefix=P, from_rev=revs[1], to_rev=revs[-2]))] == revs[1:-1]


def test_a_scan_at_a_revision_stays_there(do: Program, db: Any, client: ddb.Client, tune: Any) -> None:
    client.update(ACCOUNTS)
    rev = client.scan(limit=1).rev
    client.delete_prefix(P)
    found = do(db.scan(P, rev=rev))
    assert ({one.key: one.value for one in found}, found.rev) == (ACCOUNTS, rev)


@pytest.mark.parametrize("name", ["scan", "items"])
def test_a_listing_starts_over_if_its_revision_is_lost_before_it_has_shown_anything(
    do: Program, db: Any, client: ddb.Client, tune: Any, name: str
) -> None:
    client.update(ACCOUNTS)
    sent = before_each_request(db, lambda number: number == 1 and flood(client))
    read, expected = READS[name]
    assert read(do, db) == expected and len(sent) == 5


def test_a_listing_that_keeps_losing_its_revision_gives_up(do: Program, db: Any, client: ddb.Client, tune: Any) -> None:
    tune(RESTARTS_MAX=1)
    client.update(ACCOUNTS)
    before_each_request(db, lambda number: number % 2 and flood(client))
    with pytest.raises(errors.Compacted, match="scan_all"):
        do(db.scan(P))


def test_a_loop_may_write_any_amount_within_the_size_of_a_view(
    do: Program, db: Any, client: ddb.Client, tune: Any
) -> None:
    tune(KEYS_MAX=len(ACCOUNTS))
    client.update(ACCOUNTS)
    rows = db.items(P)
    first = take(do, rows, 1)
    flood(client)
    assert dict(first + take(do, rows)) == ACCOUNTS


def test_beyond_the_size_of_a_view_a_loop_continues_at_its_revision_or_raises(
    do: Program, db: Any, client: ddb.Client, tune: Any
) -> None:
    tune(KEYS_MAX=5)
    client.update(ACCOUNTS)
    lucky, unlucky = db.items(P), db.items(P)
    first = take(do, lucky, 1)
    take(do, unlucky, 10)
    client.put(LAST, 0)
    assert first + take(do, lucky) == [*ACCOUNTS.items()]
    flood(client)
    with pytest.raises(errors.Compacted, match="scan_all"):
        take(do, unlucky)


@pytest.mark.parametrize(("name", "size"), [("KEYS_MAX", 25), ("BYTES_MAX", 25 * 37 - 10)])
def test_without_a_limit_a_result_may_be_as_large_as_a_view(
    do: Program, db: Any, client: ddb.Client, tune: Any, name: str, size: int
) -> None:
    first = min(client.put(key, value).rev for key, value in ACCOUNTS.items())
    reads = {r"`limit`.*`scan_all`": lambda: db.scan(P), r"`limit`\.": lambda: db.history(prefix=P, from_rev=first)}
    for advice, read in reads.items():
        tune(**{name: size})
        assert len([*do(read())]) == 25
        tune(**{name: size - 1})
        with pytest.raises(errors.TooLarge, match=advice):
            do(read())


@pytest.mark.slow
def test_a_new_user_with_one_prefix_reads_all_pages(do: Program, secured: Cluster, tune: Any) -> None:
    node = secured.nodes[0]
    name = do.module.__name__.replace(".", "-")
    keys = [f"{name}/{n:02}" for n in range(25)]
    for key in [keys[0], *keys]:  # the user may not read the value that is replaced here
        assert node.ask(HANG_S, op="put", key=key, value=1)["ok"]
    assert node.ask(HANG_S, op="user_add", name=name, hash=hash_token(name), allow={name + "/": "r"})["ok"]
    credentials = dataclasses.replace(Credentials.load(secured.directory / "registry" / "admin.ddb"), token=name)
    db = do.connect(node.address, credentials=credentials)
    assert [one.key for one in do(db.scan(name + "/"))] == take(do, db.keys(name + "/")) == keys
    assert [one.key for one in do(db.history(prefix=name + "/"))] == keys[1:]
    assert [one.key for one in do(db.history(prefix=name + "/", reverse=True))] == keys[:0:-1]


def test_all_pages_share_one_timeout(do: Program, db: Any, client: ddb.Client, tune: Any) -> None:
    client.update(ACCOUNTS)
    sent = before_each_request(db, lambda _: None)
    do(db.scan(P))
    assert HANG_S == sent[0]["timeout_s"] > sent[1]["timeout_s"] > sent[2]["timeout_s"]


def test_a_pipelined_scan_is_complete_and_lacks_later_writes(
    do: Program, db: Any, client: ddb.Client, tune: Any
) -> None:
    client.update(ACCOUNTS)
    pipe = db.pipeline()
    whole, some = pipe.scan(P), pipe.scan(P, limit=12)
    pipe.delete(LAST)
    do(pipe.send())
    assert ({one.key: one.value for one in whole.result}, whole.result.more) == (ACCOUNTS, False)
    assert (len(some.result.items), some.result.more) == (12, True)
    tune(KEYS_MAX=15)
    whole, written = pipe.scan(P), pipe.put("k", 1)
    with pytest.raises(errors.TooLarge):
        do(pipe.send())
    assert isinstance(whole.error, errors.TooLarge) and written.result


@pytest.mark.parametrize("op", ["scan", "history"])
def test_a_stale_listing_starts_over_at_a_node_with_older_data(do: Program, server: FakeServer, op: str) -> None:
    def page(rev: int, key: str, more: bool) -> dict[str, Any]:
        row = {"event": "put", "key": key, "value": 1, "rev": 1, "created": 1, "version": 1, "term": 1, "at": 1}
        return {"ok": True, "items": [row], "changes": [row], "oldest": 1, "more": more, "rev": rev}

    behind = {"ok": False, "error": "bad_request", "message": "Revision 9 does not exist on this node yet."}
    replies = iter([page(9, "new", True), behind if op == "scan" else page(5, "b", False), page(5, "old", False)])
    server.answer = lambda _: next(replies)
    found = do(getattr(do.connect(server.address, discover=False), op)(read="stale"))
    assert ([one.key for one in found], found.rev) == (["old"], 5)


def test_count_refuses_a_limit(do: Program, db: Any, client: ddb.Client) -> None:
    client.update(ACCOUNTS)
    with pytest.raises(errors.BadRequest, match=r"db\.count\(prefix\)"):
        do(db.count(P, limit=1))
    assert do(db.count(P, limit=None, reverse=True, keys_only=True)) == 25
