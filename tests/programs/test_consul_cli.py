"""Consul's own command line: `consul kv`, `consul lock` and `consul watch`."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

from tests.programs import installed
from tests.programs.reference_consul import RealConsul
from tests.programs.running import Program, attempt, run
from tests.support.consul import Front
from tests.support.harness import wait

ENTRIES = {  # the key as it stands in a URL: flags, value
    "app/text": (0, 'ü"\\😀\n'.encode()),
    "app/json": (42, b'{"n": 1e400, "n":  2}'),
    "app/binary": (2**53 + 1, bytes(range(256))),
    "app/empty": (2**64 - 1, b""),
    "app/folder/": (0, b""),
    "app/largest": (2**63, b"\xff\x00" * (256 * 1024)),
    "%C3%BC%20%22%3F%23%25+%F0%9F%98%80": (1, b"a hostile key"),
}


def test_an_export_of_consul_is_imported_unchanged(fronts: tuple[Front, Front], tmp_path: Path) -> None:
    consul = installed.find("consul")
    with RealConsul(consul, tmp_path) as real:
        for key, (flags, value) in ENTRIES.items():
            assert real.send("PUT", f"/v1/kv/{key}?flags={flags}", value).json is True
        exported = run(consul, "kv", "export", f"-http-addr={real.address}")
    assert sorted(entry["flags"] for entry in json.loads(exported)) == sorted(flags for flags, _ in ENTRIES.values())

    run(consul, "kv", "import", f"-http-addr={fronts[0].address}", "-", input=exported)
    assert run(consul, "kv", "export", f"-http-addr={fronts[1].address}").splitlines() == exported.splitlines()


def test_a_lock_excludes_a_second_command(
    fronts: tuple[Front, Front], tmp_path: Path, start: Callable[..., Program]
) -> None:
    consul = installed.find("consul")
    one, two = (f"-http-addr={front.address}" for front in fronts)
    order, pause = tmp_path / "order", tmp_path / "pause"
    pause.touch()
    try:
        script = "echo first >> order; while [ -e pause ]; do sleep 0.1; done; echo done >> order"
        first = start("first", consul, "lock", one, "job", script)
        wait(order.exists, 60, "the first command runs")
        second = start("second", consul, "lock", two, "job", "echo second >> order")
        wait(lambda: len(fronts[0].send("GET", "/v1/session/list").json) == 2, 60, "the second command waits")

        impatient = attempt(consul, "lock", two, "-timeout=1s", "job", "echo impatient >> order", cwd=tmp_path)
        assert impatient.returncode == 1
        assert "timeout during lock acquisition" in impatient.stderr
    finally:
        pause.unlink()  # the script has a process group of its own, so nothing else ends it
    assert (first.wait_ended(), second.wait_ended()) == (0, 0)
    assert order.read_text().split() == ["first", "done", "second"]


def test_a_watch_reports_each_change_once(
    fronts: tuple[Front, Front], tmp_path: Path, start: Callable[..., Program]
) -> None:
    consul = installed.find("consul")
    one, two = (f"-http-addr={front.address}" for front in fronts)

    def wait_reports(*expected: list[str]) -> None:
        def reports() -> list[list[str]]:
            lines = (tmp_path / "reports").read_text().split("\n")[:-1]
            return [[entry["Key"] for entry in json.loads(line) or []] for line in lines]

        wait(lambda: len(reports()) >= len(expected), 60, "the watch reports")
        assert reports() == list(expected)

    start("watch", consul, "watch", one, "-type=keyprefix", "-prefix=app/", "cat >> reports")
    wait_reports([])
    run(consul, "kv", "put", two, "app/a", "1")
    wait_reports([], ["app/a"])
    run(consul, "kv", "put", two, "elsewhere", "1")
    run(consul, "kv", "put", two, "app/b", "1")
    wait_reports([], ["app/a"], ["app/a", "app/b"])
    run(consul, "kv", "delete", two, "app/a")
    wait_reports([], ["app/a"], ["app/a", "app/b"], ["app/b"])
