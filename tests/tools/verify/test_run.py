"""`ddb verify` tells right answers from wrong ones, says so when it can't, and leaves nothing behind."""

from __future__ import annotations

import io
import json
import os
import random
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

from ddb.errors import DdbError
from ddb.tools.cli import main, progress
from ddb.tools.verify import run as verify
from ddb.tools.verify.checker import check
from ddb.tools.verify.report import Findings
from ddb.tools.verify.workload import MIX, Family, Fault, Script, mix_shown, parse_mix
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster, wait
from tests.support.histories import Database, got, op
from tests.support.processes import DDB, REPOSITORY, Forked, environment, gone, servers_of

Reply = dict[str, Any] | None
Tamper = Callable[[dict[str, Any], Reply], Reply]


class FakeDatabase:
    """A database behind a fake server. `tamper` gets each request and the right reply, and returns the one to send.

    If that is None, the connection is closed.
    """

    def __init__(self, tamper: Tamper | None = None) -> None:
        self.database = Database()
        self.tamper = tamper or (lambda request, reply: reply)
        self.lock = threading.Lock()
        self.server = FakeServer(self.answer)

    def answer(self, request: dict[str, Any]) -> Reply:
        if request["op"] == "status":
            return {"ok": True, "node": "n1", "id": "1", "role": "leader", "term": 1, "members": [], "leader": None}
        with self.lock:
            own = {name: value for name, value in request.items() if name not in ("timeout", "read")}
            try:
                right = self.database(own)
            except DdbError as error:
                right = failure(error.code)
            return self.tamper(request, right)

    @property
    def keys(self) -> list[str]:
        with self.lock:
            reply = self.database({"op": "scan", "prefix": ""})
        return [item["key"] for item in reply["items"]]

    def __enter__(self) -> FakeDatabase:
        return self

    def __exit__(self, *_: object) -> None:
        self.server.close()


class Ran:
    """What a command line printed, and its exit code."""

    def __init__(self, code: int, out: str, err: str) -> None:
        self.code, self.out, self.err = code, out, err


@pytest.fixture
def ddb_verify(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Callable[..., Ran]:
    """Runs `ddb verify` in this process against a fake (or an address). It ends after so many short `rounds` at the
    latest, so that a slow machine does as many operations as a fast one."""
    load, left = verify._Run._load, 0

    def counted_load(self: Any) -> Any:
        nonlocal left
        history, left = load(self), left - 1
        if not left:
            self._left_s = 0
        return history

    def run_main(fake: FakeDatabase | str, *argv: str, rounds: int = 1) -> Ran:
        nonlocal left
        left = rounds
        address = fake if isinstance(fake, str) else fake.server.address
        code = main.main(["verify", "--server", address, *argv])
        return Ran(code, *capsys.readouterr())

    monkeypatch.setattr(verify._Run, "_load", counted_load)
    monkeypatch.setattr(verify, "ROUND_OPERATIONS", 160)
    return run_main


BRIEF = ("--seconds", "600", "--seed", "7", "--rate", "4000")
UNTIL_FOUND = 50  # rounds; the first one that shows a fault is the last


def every(count: int, kind: str, change: Tamper) -> Tamper:
    """Applies `change` to every so many replies to requests of a kind."""
    seen = 0

    def tamper(request: dict[str, Any], reply: Reply) -> Reply:
        nonlocal seen
        if request["op"] != kind:
            return reply
        seen += 1
        return change(request, reply) if seen % count == 0 else reply

    return tamper


class Stale:
    """Answers, now and then, a get as it was answered before, although something was written since."""

    def __init__(self) -> None:
        self.before: dict[str, Reply] = {}
        self.gets = 0
        self.lies = 0

    def __call__(self, request: dict[str, Any], reply: Reply) -> Reply:
        if request["op"] != "get" or request.get("read") == "stale":
            return reply
        self.gets += 1
        before = self.before.get(request["key"], reply)
        self.before[request["key"]] = reply
        if self.gets % 5 == 0 and before != reply:
            self.lies += 1
            return before
        return reply


# ------------------------------------------------------------ yes, and no


def test_a_correct_database_passes_and_its_data_is_left_unchanged(ddb_verify: Callable[..., Ran]) -> None:
    with FakeDatabase() as fake:
        fake.database({"op": "put", "key": "city", "value": "Oslo"})
        ran = ddb_verify(fake, *BRIEF)
        assert (ran.code, ran.err) == (0, "")
        assert re.match(r"Linearizable: \d[\d,]* operations checked, with no anomalies\.\n", ran.out)
        assert re.search(r"^seed +7$", ran.out, re.MULTILINE)
        assert fake.keys == ["city"]
        asked = {request["op"] for request in fake.server.requests}
        assert {"get", "put", "delete", "incr", "txn", "batch", "scan", "count"} <= asked


def test_a_stale_read_is_detected_and_shown_as_text_and_html(ddb_verify: Callable[..., Ran], tmp_path: Path) -> None:
    page = tmp_path / "picture.html"
    stale = Stale()
    with FakeDatabase(stale) as fake:
        ran = ddb_verify(fake, *BRIEF, "--html", str(page), rounds=UNTIL_FOUND)
        assert fake.keys == []
    assert stale.lies > 0
    assert ran.code == 1
    assert ran.out.startswith("Not linearizable: some replies can't be right.\n")
    assert "◀ can't be explained" in ran.out and "▶" in ran.out
    assert f"was sent to {fake.server.address}." in ran.out or "was sent to the node" in ran.out
    assert "verify/" not in ran.out, "the prefix that all keys share says nothing"
    assert ran.err == f"ddb: Saved the diagram to {page}.\n"
    assert_stands_alone(page.read_text(encoding="utf-8"))


def assert_stands_alone(text: str) -> None:
    """A page that is well-formed, has a picture, and needs nothing from elsewhere."""
    open_tags: list[str] = []
    tags: list[str] = []

    class Parser(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            tags.append(tag)
            assert not {"src", "href", "onload"} & {name for name, _ in attrs}
            if tag not in ("meta", "line", "rect"):
                open_tags.append(tag)

        def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            tags.append(tag)

        def handle_endtag(self, tag: str) -> None:
            if tag not in ("td", "th", "tr", "li"):
                while open_tags[-1] in ("td", "th", "tr", "li"):
                    open_tags.pop()
            assert open_tags.pop() == tag

    assert text.startswith("<!doctype html>")
    parser = Parser()
    parser.feed(text)
    parser.close()
    assert not open_tags
    assert {"svg", "rect", "table"} <= set(tags) and not {"script", "link", "img", "iframe"} & set(tags)
    assert "url(" not in text and "@import" not in text
    assert "ddb verify: not linearizable" in text and 'class="culprit"' in text


def test_a_write_that_was_acknowledged_and_lost_is_found(ddb_verify: Callable[..., Ran]) -> None:
    fake = FakeDatabase()

    def forget(request: dict[str, Any], reply: Reply) -> Reply:
        fake.database({"op": "delete", "key": request["key"]})
        return reply

    fake.tamper = every(40, "put", forget)
    with fake:
        assert ddb_verify(fake, *BRIEF, rounds=UNTIL_FOUND).code == 1


@pytest.mark.slow
def test_a_lost_write_is_detected_by_the_final_read(ddb_verify: Callable[..., Ran]) -> None:
    fake = FakeDatabase()

    def forget(request: dict[str, Any], reply: Reply) -> Reply:
        if request["op"] == "get" and fake.server.ops.count("get") == 1:
            return failure("internal")  # one failure does not end the last look
        if request["op"] == "put":
            fake.database({"op": "delete", "key": request["key"]})
            return {"ok": True}  # and no version that tells
        return reply

    fake.tamper = forget
    with fake:
        ran = ddb_verify(fake, *BRIEF, "--mix", "put")
    assert ran.code == 1 and "end: get " in ran.out


@pytest.mark.slow
def test_verify_does_not_pass_if_the_final_reads_fail(
    ddb_verify: Callable[..., Ran], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "SILENCE_S", 0.1)
    with FakeDatabase(every(1, "get", lambda request, reply: failure("internal"))) as fake:
        ran = ddb_verify(fake, *BRIEF, "--mix", "put", "--json")
    found = json.loads(ran.out)
    assert (ran.code, found["ok"], found["linearizable"]) == (5, False, None) and found["unread"] > 0
    assert ran.err.endswith(" Last error: The fake server says internal.\n")


def test_two_writes_with_one_revision_are_a_contradiction(ddb_verify: Callable[..., Ran], tmp_path: Path) -> None:
    page = tmp_path / "picture.html"
    revs: list[int] = []

    def again(request: dict[str, Any], reply: Reply) -> Reply:
        assert reply is not None
        revs.append(reply["rev"])
        return {**reply, "rev": revs[-2]} if len(revs) == 50 else reply

    with FakeDatabase(every(1, "incr", again)) as fake:
        ran = ddb_verify(fake, *BRIEF, "--mix", "incr", "--html", str(page))
    assert ran.code == 1
    assert f"two writes have revision {revs[48]}" in ran.out
    assert "two writes have revision" in page.read_text(encoding="utf-8")


@pytest.mark.slow
def test_an_explicit_stale_read_may_be_outdated_but_not_wrong(ddb_verify: Callable[..., Ran]) -> None:
    old: dict[str, Reply] = {}

    def late(request: dict[str, Any], reply: Reply) -> Reply:
        return old.setdefault(request["key"], reply) if request.get("read") == "stale" else reply

    def wrong(request: dict[str, Any], reply: Reply) -> Reply:
        found = reply is not None and request.get("read") == "stale" and reply["found"]
        return {**reply, "value": "another"} if found and reply is not None else reply

    mix = ("--mix", "put=5,stale=5")
    with FakeDatabase(late) as fake:
        assert ddb_verify(fake, *BRIEF, *mix).code == 0
    with FakeDatabase(wrong) as fake:
        ran = ddb_verify(fake, *BRIEF, *mix, rounds=UNTIL_FOUND)
    assert ran.code == 1 and "has two answers to its value" in ran.out


# --------------------------------------------------------- what is unknown


@pytest.mark.slow
def test_a_write_with_an_unknown_outcome_may_or_may_not_have_been_applied(ddb_verify: Callable[..., Ran]) -> None:
    with FakeDatabase(every(15, "put", lambda request, reply: None)) as fake:  # done, and not answered
        ran = ddb_verify(fake, *BRIEF)
    assert ran.code == 0 and re.search(r"^unknown +[1-9]", ran.out, re.MULTILINE)

    fake = FakeDatabase()
    count = 0

    def lose(request: dict[str, Any]) -> Reply:  # neither done nor answered
        nonlocal count
        count += request["op"] == "put"
        return None if request["op"] == "put" and count % 15 == 0 else fake.answer(request)

    fake.server.answer = lose
    with fake:
        ran = ddb_verify(fake, *BRIEF)
    assert ran.code == 0 and re.search(r"^unknown +[1-9]", ran.out, re.MULTILINE)


def test_an_unanswered_write_that_is_applied_twice_is_detected(ddb_verify: Callable[..., Ran]) -> None:
    fake = FakeDatabase()

    def twice(request: dict[str, Any], reply: Reply) -> Reply:
        fake.database({name: value for name, value in request.items() if name != "timeout"})
        return None

    fake.tamper = every(20, "incr", twice)
    with fake:
        ran = ddb_verify(fake, *BRIEF, "--mix", "incr=5,get=5", rounds=UNTIL_FOUND)
    assert ran.code == 1 and "unknown" in ran.out


@pytest.mark.slow
def test_a_rejected_write_is_a_violation_only_if_it_took_effect(ddb_verify: Callable[..., Ran]) -> None:
    refuse = every(10, "put", lambda request, reply: failure("read_only"))
    fake = FakeDatabase()
    count = 0

    def clean(request: dict[str, Any]) -> Reply:
        nonlocal count
        count += request["op"] == "put"
        return failure("read_only") if request["op"] == "put" and count % 10 == 0 else fake.answer(request)

    fake.server.answer = clean
    with fake:
        ran = ddb_verify(fake, *BRIEF)
        assert ran.code == 0 and re.search(r"^failed +[1-9]", ran.out, re.MULTILINE)
    with FakeDatabase(refuse) as fake:
        assert ddb_verify(fake, *BRIEF, rounds=UNTIL_FOUND).code == 1


def test_verify_does_not_pass_if_the_search_limit_is_exceeded(
    ddb_verify: Callable[..., Ran], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "CONFIGURATIONS_MAX", 1)
    with FakeDatabase() as fake:
        ran = ddb_verify(fake, *BRIEF)
    assert ran.code == 1 and ran.out.startswith("Undecided: ")


# --------------------------------------------------------------- the report


def test_json_output_contains_the_full_report_in_one_object(ddb_verify: Callable[..., Ran]) -> None:
    with FakeDatabase(Stale()) as fake:
        ran = ddb_verify(fake, *BRIEF, "--json", rounds=UNTIL_FOUND)
    found = json.loads(ran.out)
    assert ran.code == 1 and ran.out.count("\n") == 1
    assert (found["ok"], found["linearizable"], found["seed"]) == (False, False, 7)
    assert sum(found["outcomes"].values()) == found["operations"] == sum(found["asked"].values())
    culprit = found["counterexample"]["culprit"]
    assert culprit["request"]["key"] in found["counterexample"]["keys"]
    assert culprit["client"] and culprit["call"] <= culprit["return"] and culprit["reply"]["ok"]
    with FakeDatabase() as fake:
        found = json.loads(ddb_verify(fake, *BRIEF, "--json").out)
    assert (found["ok"], found["linearizable"], found["counterexample"]) == (True, True, None)
    assert 0 < found["judged"] <= found["operations"]


def test_no_html_page_is_written_if_there_is_no_violation(ddb_verify: Callable[..., Ran], tmp_path: Path) -> None:
    with FakeDatabase() as fake:
        assert ddb_verify(fake, *BRIEF, "--html", str(tmp_path / "picture.html")).code == 0
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_long_run_is_checked_in_rounds_with_separate_keys(
    ddb_verify: Callable[..., Ran], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "ROUND_OPERATIONS", 80)
    monkeypatch.setattr(verify, "FAMILY_OPERATIONS", 30)
    judged: list[set[str]] = []

    def spy(history: list[Any], **options: Any) -> Any:
        families = {o.request["key"].rpartition("/")[0] for o in history if "key" in o.request}
        assert len(history) <= 80 + 3 * len(families)
        judged.append(families)
        return check(history, **options)

    monkeypatch.setattr(verify, "check", spy)
    with FakeDatabase() as fake:
        ran = ddb_verify(fake, *BRIEF, "--keys", "3", rounds=3)
        assert ran.code == 0 and fake.keys == []
    assert f"in {len(judged)} rounds" in ran.out
    assert len(judged) > 2 and len(judged[0]) > 2
    assert sum(map(len, judged)) == len(set().union(*judged)), "a key is of one round"


@pytest.mark.slow
def test_the_rate_limit_is_respected(ddb_verify: Callable[..., Ran]) -> None:
    with FakeDatabase() as fake:
        ran = ddb_verify(fake, "--seconds", "0.5", "--rate", "50", "--clients", "2", "--json")
    found = json.loads(ran.out)
    # Without the last look at six keys. Each client does a step at once, and the load may begin shortly before the next.
    assert found["operations"] - 6 <= 50 * found["seconds"] + 4


# ---------------------------------------------------- where it can't judge


@pytest.mark.parametrize(
    "argv",
    [
        ("--server", "nonsense"), ("--mix", "sing=3"), ("--mix", "get=x"), ("--mix", "get=0"), ("--faults", "flood"),
        ("--faults", "--nodes", "2"), ("--rate", "0"), ("--clients", "0"), ("--seconds", "0"), ("--keys", "0"),
        ("--html", "/nowhere/at/all.html"), ("--html", "/"), ("--seed", "-1"),
    ],
    ids=" ".join,
)  # fmt: skip
def test_invalid_options_print_a_one_line_error(argv: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["verify", *argv]) == 2
    said = capsys.readouterr()
    assert said.out == "" and re.fullmatch(r"ddb[^\n]+\n", said.err)


@pytest.mark.slow
def test_an_unreachable_cluster_prints_a_one_line_error(ddb_verify: Callable[..., Ran]) -> None:
    with FakeServer() as server:
        address = server.address
    ran = ddb_verify(address, "--seconds", "1")
    assert (ran.code, ran.out) == (5, "")
    assert ran.err == f"ddb: No server answered: {address} can't be reached (connection refused).\n"


@pytest.mark.slow
def test_a_cluster_without_a_leader_prints_a_one_line_error(
    ddb_verify: Callable[..., Ran], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "TIMEOUT_S", 1.5)
    with FakeServer(lambda request: failure("no_leader")) as server:
        ran = ddb_verify(server.address, "--seconds", "1")
    assert (ran.code, ran.out, ran.err) == (5, "", "ddb: The fake server says no_leader.\n")


def test_servers_of_two_clusters_are_refused(ddb_verify: Callable[..., Ran]) -> None:
    def of(cluster: str) -> Callable[[dict[str, Any]], Reply]:
        return lambda request: {"ok": True, "count": 0, "node": cluster, "id": cluster, "cluster": cluster, "rev": 1}

    with FakeServer(of("one")) as one, FakeServer(of("two")) as two:
        ran = ddb_verify(f"{one.address},{two.address}", "--seconds", "1")
        assert "put" not in one.ops + two.ops
    assert (ran.code, ran.out) == (1, "") and "belong to different clusters" in ran.err and ran.err.count("\n") == 1


@pytest.mark.slow
def test_a_server_that_is_not_a_ddb_node_fails_without_a_traceback(ddb_verify: Callable[..., Ran]) -> None:
    with FakeServer(lambda request: failure("bad_request")) as server:  # a registry, say
        ran = ddb_verify(server.address, "--seconds", "1")
    assert (ran.code, ran.out, ran.err) == (2, "", "ddb: The fake server says bad_request.\n")
    with FakeServer() as server:  # it says ok to everything
        ran = ddb_verify(server.address, *BRIEF)
    assert ran.code == 1 and "Traceback" not in ran.out + ran.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "nonsense", [{"rev": "x"}, {"items": 7}, {"items": ["x"]}, {"results": None}, {"version": 0.5}]
)
def test_a_malformed_reply_prints_a_one_line_error(ddb_verify: Callable[..., Ran], nonsense: dict[str, Any]) -> None:
    def tamper(request: dict[str, Any], reply: Reply) -> Reply:
        return {**reply, **nonsense} if request["op"] in ("get", "scan") and reply and "more" not in reply else reply

    with FakeDatabase(tamper) as fake:
        ran = ddb_verify(fake, *BRIEF)
    assert ran.code == 1 and ran.out.startswith("Nothing was checked.\n")
    assert re.fullmatch(r"ddb: The cluster sent an invalid reply: [^\n]+\n", ran.err)


def test_a_malformed_reply_in_a_later_round_fails_the_run(
    ddb_verify: Callable[..., Ran], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "ROUND_OPERATIONS", 80)
    nonsense = every(120, "put", lambda request, reply: {"ok": True, "rev": "x"})
    with FakeDatabase(nonsense) as fake:
        ran = ddb_verify(fake, *BRIEF, "--mix", "put", "--json", rounds=UNTIL_FOUND)
    found = json.loads(ran.out)
    assert ran.code == 1 and "invalid reply" in ran.err
    assert found["linearizable"] is None and found["judged"] > 0


@pytest.mark.slow
def test_the_load_stops_and_the_verdict_is_undecided_if_the_cluster_dies(
    ddb_verify: Callable[..., Ran], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "SILENCE_S", 0.3)
    monkeypatch.setattr(verify, "ROUND_OPERATIONS", 20_000)
    fake = FakeDatabase()

    def die(request: dict[str, Any], reply: Reply) -> Reply:
        if len(fake.server.requests) == 200:
            monkeypatch.setattr(verify, "TIMEOUT_S", 0.3)
            threading.Thread(target=fake.server.close).start()
        return reply

    fake.tamper = die
    ran = ddb_verify(fake, "--seconds", "60", "--seed", "7")
    assert ran.code == 5
    assert ran.out.startswith("Undecided: not all keys could be read at the end, ")
    assert re.fullmatch(r"ddb: No operation was acknowledged for 0\.3 s\. Last error: [^\n]+\n", ran.err)


@pytest.mark.slow
def test_a_failure_to_remove_the_test_keys_is_reported(ddb_verify: Callable[..., Ran]) -> None:
    with FakeDatabase(every(1, "delete_range", lambda request, reply: failure("read_only"))) as fake:
        ran = ddb_verify(fake, *BRIEF, "--mix", "put,get")
    assert ran.code == 1
    assert re.fullmatch(
        r"ddb: The keys under verify/\w{8}/ could not be removed: The fake server says read_only\.\n", ran.err
    )


def test_the_keys_are_removed_even_where_verify_itself_fails(
    ddb_verify: Callable[..., Ran], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr(verify, "check", fail)
    with FakeDatabase() as fake:
        with pytest.raises(RuntimeError, match="a bug"):
            ddb_verify(fake, *BRIEF)
        assert fake.keys == [] and "put" in fake.server.ops


# ------------------------------------------------------------------ Ctrl-C


class Process:
    """`ddb verify` as a process of its own."""

    def __init__(self, server: str, directory: Path, *argv: str, **extra: str) -> None:
        start = subprocess.Popen if "PYTHONPATH" in extra else Forked
        self.process = start(
            [*DDB, "verify", "--server", server, *argv],
            env=environment(TMPDIR=str(directory), **extra), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            encoding="utf-8", start_new_session=True,
        )  # fmt: skip

    def end(self, timeout_s: float = 60) -> Ran:
        out, err = self.process.communicate(timeout=timeout_s)
        return Ran(self.process.returncode, out, err)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Process]]:
    """Starts `ddb verify` as a process; it is ended after the test."""
    started: list[Process] = []

    def one(server: str, *argv: str, **extra: str) -> Process:
        started.append(Process(server, tmp_path, *argv, **extra))
        return started[-1]

    yield one
    for process in started:
        process.process.kill()
        process.process.communicate()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_ctrl_c_stops_the_load_and_checks_the_history_so_far(number: int, start: Callable[..., Process]) -> None:
    with FakeDatabase() as fake:
        running = start(fake.server.address, "--seconds", "600")
        wait(lambda: len(fake.server.requests) > 100, 20, "there is load")
        running.process.send_signal(number)
        ran = running.end()
        assert fake.keys == []
    assert (ran.code, ran.err) == (0, "") and ran.out.startswith("Linearizable: ")


@pytest.mark.slow
def test_ctrl_c_does_not_hide_a_violation(start: Callable[..., Process]) -> None:
    stale = Stale()
    with FakeDatabase(stale) as fake:
        running = start(fake.server.address, "--seconds", "600", "--clients", "4")
        wait(lambda: stale.lies > 20, 20, "there were lies")  # one may happen to be right
        running.process.send_signal(signal.SIGINT)
        assert running.end().code == 1


def test_a_second_interrupt_aborts_the_run_but_still_cleans_up(start: Callable[..., Process]) -> None:
    hanging, is_hanging = threading.Event(), threading.Event()
    fake = FakeDatabase()

    def hang(request: dict[str, Any]) -> Reply:
        if request["op"] == "get" and fake.keys:
            is_hanging.set()
            hanging.wait(30)
        return fake.answer(request)

    fake.server.answer = hang
    with fake:
        running = start(
            fake.server.address, "--seconds", "600", "--clients", "1", "--mix", "put=1,get=1", "--timeout", "60"
        )
        wait(is_hanging.is_set, 20, "a get hangs, and nothing else is under way")
        running.process.send_signal(signal.SIGINT)
        running.process.send_signal(signal.SIGTERM)  # another one, for two of the same may become one on their way
        wait(lambda: "delete_range" in fake.server.ops, 20, "it cleans")
        ran = running.end()
        hanging.set()
        assert fake.keys == []
    assert (ran.code, ran.out) == (130, "") and "Traceback" not in ran.err


# ------------------------------------------------------------ what is asked


def asked(seed: int, count: int = 500) -> list[dict[str, Any]]:
    """What a client asks that is alone with a database."""
    database, script = Database(), Script("c1", MIX, random.Random(seed))
    requests = []
    for number in range(count):
        request = script.next(Family(f"{number // 100}/"))
        reply = database({name: value for name, value in request.items() if name != "read"})
        assert reply["ok"] is True, (request, reply)
        script.remember(request, reply)
        requests.append({**request, "reply": reply})
    return requests


@pytest.mark.slow
def test_the_same_seed_generates_the_same_requests() -> None:
    assert asked(3) == asked(3)
    assert asked(3) != asked(4)


def test_conditional_writes_use_observed_state_and_usually_succeed() -> None:
    conditional = [r for r in asked(5, 2000) if isinstance(r.get("if"), dict) and r["op"] != "txn"]
    blind = [r for r in conditional if "exists" in r["if"]]
    seeing = [r for r in conditional if "exists" not in r["if"]]
    assert {name for r in seeing for name in r["if"]} == {"rev", "version", "value"}
    assert len(seeing) > len(blind)
    assert sum(r["reply"]["applied"] for r in seeing) > 0.5 * len(seeing)  # a transaction may have come in between
    assert {r["reply"]["applied"] for r in blind} == {True, False}


@pytest.mark.slow
def test_every_value_is_written_once() -> None:
    def values(request: dict[str, Any]) -> Iterator[Any]:
        if request["op"] == "put":
            yield request["value"]
        for part in ("then", "else", "ops"):
            for inner in request.get(part, ()):
                yield from values(inner)

    written = [value for request in asked(6, 2000) for value in values(request)]
    assert len(written) == len(set(map(repr, written))) > 500


def test_each_request_stays_within_one_key_group() -> None:
    for request in asked(7, 1000):
        text = json.dumps({name: value for name, value in request.items() if name != "reply"})
        assert len(set(re.findall(r'"(\d+)/', text))) == 1, request


def test_an_operation_mix_round_trips_through_its_text_form() -> None:
    assert parse_mix(mix_shown(MIX)) == MIX
    assert parse_mix("get, put=3") == {"get": 1, "put": 3}


def test_only_operations_in_the_mix_are_sent(ddb_verify: Callable[..., Ran]) -> None:
    with FakeDatabase() as fake:
        assert ddb_verify(fake, *BRIEF, "--mix", "incr=3,batch=1,scan=0").code == 0
        load = [r for r in fake.server.requests if r["op"] not in ("status", "count", "delete_range")]
    assert {r["op"] for r in load} == {"incr", "batch", "get"}  # the last look gets


# ------------------------------------------------------- colour, progress


def test_the_verdict_is_colored_only_when_color_is_enabled() -> None:
    found = Findings(7, "verify/x/")
    found.count(bad := [op("c1", 0, 1, "put a 1"), got("c2", 2, 3, "a", 2)])
    found.judge(check(bad), 0.1)
    assert any("\x1b[1;31mNot linearizable\x1b[0m" in line for line in found.lines(colour=True))
    assert not any("\x1b" in line for line in found.lines(colour=False))


def test_a_revision_contradiction_fails_the_run_even_if_the_search_is_undecided() -> None:
    found = Findings(7, "verify/x/")
    found.count(bad := [op("c1", 0, 1, "put a 1", rev=7), op("c2", 0, 1, "put b 1", rev=7)])
    found.judge(check(bad, configurations_max=0), 0.1)
    assert next(found.lines()) == "Not linearizable: the reported revisions contradict each other."
    assert found.refuted and found.linearizable is False  # so that the evidence stays
    assert "revisions contradict each other" in found.to_html()


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True

    def fileno(self) -> int:
        raise io.UnsupportedOperation


def test_progress_changes_one_line_on_a_terminal_and_clears_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(progress, "CHANGES_S", 0.0)
    terminal = Terminal()
    with progress.Progress(terminal) as shown:
        shown.show("one")
        shown.show("two" * 100)
    assert re.fullmatch(r"\r\x1b\[Kone\r\x1b\[K(two)+t?w?\r\x1b\[K", terminal.getvalue())
    assert len(terminal.getvalue()) < 200


def test_progress_prints_periodic_plain_lines_when_not_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    with progress.Progress(stream) as shown:
        shown.show("too early")
    assert stream.getvalue() == ""
    monkeypatch.setattr(progress, "LINES_S", 0.0)
    with progress.Progress(stream) as shown:
        shown.show("one")
        shown.show("two")
    assert stream.getvalue() == "one\ntwo\n"


# ----------------------------------------------------------- real clusters


@pytest.mark.slow
def test_a_real_cluster_is_linearizable_while_its_leader_dies(
    cluster: Callable[..., Cluster], start: Callable[..., Process]
) -> None:
    three = cluster(3)
    running = start(three.nodes[0].address, "--seconds", "600", "--json")
    wait(lambda: three.nodes[0].ask(op="count", prefix="verify/")["count"] > 3, 20, "there is load")
    three.leader().kill()
    goal = three.leader().status(30)["log"]["last"] + 200
    wait(lambda: three.running[0].status()["log"]["last"] > goal, 30, "the load goes on")
    running.process.send_signal(signal.SIGINT)
    ran = running.end()
    found = json.loads(ran.out)
    assert (ran.code, ran.err) == (0, ""), ran.err
    assert found["linearizable"] is True and found["outcomes"]["failed"] > 0 and found["judged"] > 100
    assert three.running[0].ask(op="count", prefix="")["count"] == 0


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="it looks at /proc")
def test_fault_mode_injects_faults_into_a_temporary_cluster_and_cleans_up(
    start: Callable[..., Process], tmp_path: Path
) -> None:
    running = start("127.0.0.1:1", "--faults", "--seconds", "2.5", "--json", "--seed", "5")
    nodes = wait(lambda: len(found := servers_of(running.process.pid)) == 4 and found, 20, "it has started").values()
    ran = running.end()
    found = json.loads(ran.out)
    assert ran.code == 0, (ran.out, ran.err)
    assert found["linearizable"] is True and found["judged"] > 100
    assert sum(found["faults"].values()) >= 1 and set(found["faults"]) <= {fault.value for fault in Fault}
    assert all(gone(pid) for pid in nodes)
    assert not list(tmp_path.iterdir()), "the directory is gone"


PLANTED = """
import sys
if "ddb.node" in sys.orig_argv:
    from tests.mutants import CATALOGUE
    from tests.mutants.planting import planted
    bug = planted(next(bug for bug in CATALOGUE if bug.name == "a condition is not looked at"))
    bug.__enter__()
"""


@pytest.mark.slow
def test_an_injected_node_bug_is_detected_and_the_logs_are_kept(start: Callable[..., Process], tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(PLANTED)
    path = os.pathsep.join([str(tmp_path), str(REPOSITORY)])
    running = start("127.0.0.1:1", "--faults", "kill", "--seconds", "2", "--json", PYTHONPATH=path)
    ran = running.end()
    found = json.loads(ran.out)
    assert (ran.code, found["linearizable"]) == (1, False), ran.err
    assert (Path(found["directory"]) / "n1.out").exists()


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="it looks at /proc")
def test_an_unexpected_node_exit_fails_the_run_and_its_log_is_kept(
    start: Callable[..., Process], tmp_path: Path
) -> None:
    running = start("127.0.0.1:1", "--faults", "stop", "--seconds", "600", "--election", "raft")
    wait(lambda: frozen(running.process.pid), 30, "a fault has come")
    victim = servers_of(running.process.pid)["n2"]
    os.kill(victim, signal.SIGKILL)
    ran = running.end()
    assert ran.code == 1
    assert re.search(r"^ddb: n2 stopped unexpectedly; it was killed by SIGKILL: ", ran.err, re.MULTILINE)
    kept = re.search(r"^The nodes' data and logs are in (.+)\.$", ran.out, re.MULTILINE)
    assert kept is not None and (Path(kept[1]) / "n2.out").exists() and Path(kept[1]).parent == tmp_path


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="it looks at /proc")
@pytest.mark.slow
def test_frozen_nodes_exit_even_if_verify_is_killed_with_sigkill(start: Callable[..., Process]) -> None:
    running = start("127.0.0.1:1", "--faults", "stop", "--seconds", "600")
    wait(lambda: frozen(running.process.pid), 30, "a node is frozen")
    nodes = servers_of(running.process.pid).values()
    running.process.kill()
    for pid in nodes:
        wait(lambda pid=pid: gone(pid), 15, f"process {pid} ends")  # type: ignore[misc]


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="it looks at /proc")
def test_ctrl_c_while_a_node_is_frozen_still_gives_a_verdict_and_cleans_up(
    start: Callable[..., Process], tmp_path: Path
) -> None:
    running = start("127.0.0.1:1", "--faults", "stop", "--seconds", "600")
    wait(lambda: frozen(running.process.pid), 30, "a node is frozen")
    nodes = servers_of(running.process.pid).values()
    running.process.send_signal(signal.SIGINT)
    ran = running.end()
    assert ran.code == 0 and ran.out.startswith("Linearizable: "), (ran.out, ran.err)
    assert all(gone(pid) for pid in nodes) and not list(tmp_path.iterdir())


def state_of(pid: int) -> list[str]:
    """The fields of /proc/PID/stat from the state on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def frozen(parent: int) -> list[int]:
    """The servers that SIGSTOP has stopped."""
    return [pid for pid in servers_of(parent).values() if state_of(pid)[0] == "T"]
