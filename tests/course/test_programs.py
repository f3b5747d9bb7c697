"""Each version of the course breaks as its chapter tells, and the version that the chapter names fixes that."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from course import bug, check, v3_0, v3_4, v3_5
from course.checker import cluster
from course.checker.cluster import Cluster, get
from course.checker.scenario import needs
from course.rules import appending, members, promises, saving, sessions, snapshots
from course.runners.runner import Runner
from course.runners.stages import EXTENSIONS
from course.skeleton import skeleton
from course.solutions.exercises import SOLUTIONS
from tests.course.programs import changed, program
from tests.support.parallel import groups, in_parallel

LINES = {"1.0": 80, "2.0": 180, "2.1": 250, "2.2": 280, "3.0": 350, "3.1": 480, "3.2": 550, "3.3": 600}
LINES |= {"3.4": 600, "3.5": 700}

BREAKS = {
    "2.0": (promises.forgets_dead_nodes, '"name":"n1"', "2.1"),
    "2.1": (promises.replicates, '"found":false', "2.2"),
    "2.2": (promises.needs_a_majority, 'should have failed.\nIt replied {"ok":true}', "3.0"),
    "3.0": (promises.keeps_what_a_successor_wrote, '"found":false', "3.1"),
    "3.1": (promises.keeps_data, '"found":false', "3.2"),
    "3.2": (promises.writes_once, '"value":2', "3.3"),
    "3.3": (promises.takes_snapshots, "`op` must be one of", "3.4"),
    "3.4": (members.joins_through_the_registry, "n4 exited", "3.5"),
}
"""By version: the promise that it breaks, what one sees then, and the version that keeps the promise."""

BUGS = {
    "1.0": (promises.answers, '"found":false,"key":"city","value":null'),
    "2.0": (promises.lists_all_nodes, "n2 has moved"),
    "2.1": (promises.replaces_a_dead_leader, "did not agree on a live leader"),
    "2.2": (promises.replicates, '"value":"Senja"'),
    "3.0": (promises.brings_up_to_date, '"found":false,"key":"cape"'),
    "3.1": (appending.votes_only_for_complete_logs, "a candidate with [10 10 10 10 10]"),
    "3.2": (saving.remembers_its_vote, "restarted, and voted for"),
    "3.3": (sessions.repeats_the_reply, '"ok":true,"value":2'),
    "3.4": (snapshots.sends_the_state_at_the_base, '"visits":3'),
    "3.5": (members.commits_with_most_members, "only two of the four"),
}
"""By version: the scenario that its copy with a bug fails, and what one sees then."""


def test_version_1_0_loses_its_data_when_killed_and_has_no_replicas(tmp_path: Path) -> None:
    with Cluster(str(program("1.0")), tmp_path, "1.0") as processes:
        promises.answers(processes)
        processes.kill("n1")
        assert processes.ask("n1", {"op": "nodes"}) is None
        processes.start("n1")
        processes.expect("n1", get("city"), {"found": False})


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("versions", groups(LINES, "1.0", "2.2", "3.3"))
def test_each_version_lacks_its_extension_and_fails_as_its_chapter_describes(versions: list[str]) -> None:
    def try_out(version: str) -> None:
        runner = Runner(str(program(version)), version)
        assert runner.run(EXTENSIONS[version][0]) is not None  # the reader is to build it
        if version in BREAKS:
            promise, symptom, cure = BREAKS[version]
            failure = runner.run(promise)
            assert symptom in failure.wrong + failure.steps[-1].text
            assert any(promise in group for group in check.groups_of(cure).values())  # so the cure is tested, too

    in_parallel(try_out, versions, at_once=6)


@pytest.mark.parametrize("version", LINES)
def test_a_version_is_short_and_needs_nothing_but_python(version: str) -> None:
    text = program(version).read_text(encoding="utf-8")
    assert len(text.splitlines()) <= 1.15 * LINES[version]
    assert set(re.findall(r"^(?:import|from) (\w+)", text, re.MULTILINE)) <= sys.stdlib_module_names


@pytest.mark.parametrize("version", [*list(LINES)[1:], "skeleton"])
def test_only_launcher_code_follows_the_stop_reading_marker(version: str) -> None:
    text = skeleton() if version == "skeleton" else program(version).read_text(encoding="utf-8")
    _, rest = text.split("# YOU CAN STOP READING HERE.")
    assert re.findall(r"^(?:def|class) (\w+)", rest, re.MULTILINE) == ["launch", "follow", "show", "skip_breakpoint"]


@pytest.mark.parametrize("leads_again", [False, True])
def test_version_3_0_ignores_a_reply_from_before_it_lost_leadership(leads_again: bool) -> None:
    node = v3_0.Node("n2", "", "")
    node.hold_election()
    node.log, node.match["n1"] = [cluster.incr("visits")], 1

    def answer_late(name, request):
        del node.ask
        node.append({"leader": "n3", "start": 0, "entries": [], "committed": 0})
        if leads_again:
            node.hold_election()
            node.log.append(cluster.incr("unsent"))
        node.has_news_for = sys.exit  # ends the loop at its next round
        return {"ok": True, "length": 1}

    node.ask = answer_late
    with pytest.raises(SystemExit):
        node.replicate("n3")
    assert (node.committed, node.data) == (0, {})


@pytest.mark.parametrize("snapshot", [{}, {"base": 9, "base_term": 1, "data": {}}])
@pytest.mark.parametrize("version", [v3_4, v3_5])
def test_an_incomplete_snapshot_is_refused(version, snapshot) -> None:
    node = version.Node("n1", "", "")
    assert node.answer({"op": "install", "term": 1, "leader": "n3", "snapshot": snapshot})["error"] == "bad_request"


@pytest.mark.release
def test_each_version_opens_the_data_of_the_one_before(tmp_path: Path) -> None:
    for count, version in enumerate(("3.2", "3.3", "3.4", "3.5"), 1):
        (tmp_path / version).mkdir()
        processes = Cluster(str(program(version)), tmp_path / version, version)
        processes.directory = tmp_path
        with processes:
            processes.expect("n1", cluster.put(f"🚢 {count}", version), {"ok": True}, cluster.ELECTION_S)
            for name in ("n1", "n2", "n3"):
                processes.expect(name, get("🚢 1"), {"value": "3.2"}, cluster.ELECTION_S)
                assert processes.ask(name, {"op": "snapshot"})["ok"] == (version >= "3.4")


# --- the exercises --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("versions", groups(BUGS, "1.0", "3.1"))
def test_the_check_finds_each_bug(tmp_path: Path, versions: list[str]) -> None:
    def try_out(version: str) -> None:
        scenario, symptom = BUGS[version]
        assert any(scenario in group for group in check.groups_of(version).values())
        copy = tmp_path / f"{version}.py"
        assert bug.main([version, str(copy)]) == 0
        assert symptom in str(Runner(str(copy), version).run(scenario))

    in_parallel(try_out, versions, at_once=6)


@pytest.mark.release
@pytest.mark.parametrize("versions", groups(EXTENSIONS, "1.0", "3.0"))
def test_each_extension_can_be_built(tmp_path: Path, versions: list[str]) -> None:
    def try_out(version: str) -> None:
        copy = changed(program(version), SOLUTIONS[version], tmp_path)
        for _, failure in Runner(copy, version).run_all(EXTENSIONS[version]):
            assert failure is None, str(failure)

    in_parallel(try_out, versions, at_once=6)


@pytest.mark.release
def test_ddb_itself_passes_the_course_scenarios_including_extensions(tmp_path: Path) -> None:
    scenarios = [scenario for group in (*check.PROMISES.values(), *EXTENSIONS.values()) for scenario in group]
    with Cluster("ddb.node", tmp_path, "ddb") as processes:  # one for all, because ddb takes longer to start
        for scenario in scenarios:
            if needs(scenario) is Cluster:
                scenario(processes)


@pytest.mark.parametrize("address", ["8050", "127.0.0.1:x", "127.0.0.1:99999", "192.0.2.1:8050", "127.0.0.1:8050:1"])
def test_an_invalid_listen_address_prints_a_one_line_error(address: str) -> None:
    ran = subprocess.run([sys.executable, program("1.0"), address], capture_output=True, text=True, timeout=30)
    assert ran.returncode == 1
    assert ran.stderr.startswith(f"Can't listen at {address}.") and ran.stderr.count("\n") == 1


@pytest.mark.slow
@pytest.mark.parametrize("version", LINES)
def test_a_program_says_that_its_port_is_taken(version: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        command = [sys.executable, program(version), *([f"127.0.0.1:{port}"] if version == "1.0" else [])]
        ran = subprocess.run(
            command, env={**os.environ, "FIRST_PORT": str(port)}, capture_output=True, text=True, timeout=30
        )
    assert ran.returncode == 1
    said = ran.stderr.removeprefix("registry: ").removesuffix("registry could not start (exit code 1).\n")
    assert said.startswith(f"Can't listen at 127.0.0.1:{port}. Stop `ddb up`") and said.count("\n") == 1


@pytest.mark.slow
def test_the_check_shows_one_traceback_and_the_last_steps(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = program("1.0").read_text(encoding="utf-8")
    copy = tmp_path / "mine.py"
    copy.write_text(text.replace("key in self.data", '{}["oops"]'), encoding="utf-8")
    assert check.main(["1.0", str(copy)]) == 1
    shown = capsys.readouterr().out
    assert shown.count("Traceback") == shown.count("KeyError: 'oops'") == 1
    assert 'n1 started.\n  - A client asked n1: {"op":"put","key":"city","value":"Oslo"}\n    {"ok":true}\n' in shown
    copy.write_text("def", encoding="utf-8")
    assert check.main(["1.0", str(copy)]) == 1
    assert "SyntaxError" in capsys.readouterr().out
