"""The stage `speed` passes fast programs of several designs, and refuses wasteful ones and those that sync too late."""

import json
import subprocess
import sys

import pytest

from course import check
from course.checker.disk import MemoryDisk
from course.checker.scenario import scenarios_in
from course.measuring.best import BEST
from course.rules import group_commit
from course.runners.runner import Runner
from course.runners.stages import PROMISES, STAGES, groups_of, stages_up_to
from course.speedup import BACKING_UP, GROUP_COMMIT, fast_program
from tests.course.figures import FAST, PAGE, current_page, figures_in, results_of
from tests.course.programs import VARIANTS, changed, program
from tests.support.processes import REPOSITORY

NAMED = {scenario.__name__: scenario for scenario in STAGES["speed"]}
REGENERATE = "If this change is intended, run: python3 -m tests.course.figures"

RETRY = 'not reply["ok"]:\n                time.sleep(HEARTBEAT_S)\n'
WAIT = "self.changed.wait_for(lambda: self.has_news_for(other), HEARTBEAT_S)"
BACK = BACKING_UP[1][1]
ACCEPT = '            return {**reply, "matches": True}'
STORE = "self.store(index, entries[index - start :])"
SYNC = "            try:\n                os.fsync(self.file.fileno())\n"
NEVER_LOWER = ("self.synced = len(self.log)  #", "self.synced = max(self.synced, len(self.log))  #")
READ_AFTER = ("self.synced = length", "self.synced = len(self.log)")


def fast(tmp_path, *changes):
    return changed(program("3.2"), [*FAST, *changes], tmp_path)


def failures_in(results):
    return {result.scenario.__name__: str(result.failure) for result in results if result.failure}


# --- the solution and the page --------------------------------------------------------------------------------------


@pytest.mark.release
def test_the_solution_passes_all_stages_and_matches_the_recorded_best_results(tmp_path):
    (file := tmp_path / "mine.py").write_text(fast_program(), encoding="utf-8")
    results = list(check.run(str(file), "3.2", stages_up_to("speed"), range(1, 9)))
    assert failures_in(results) == {}
    assert figures_in(result for result in results if result.record.figures) == BEST, REGENERATE


@pytest.mark.slow
def test_the_page_shows_the_real_figures():
    assert PAGE.read_text(encoding="utf-8") == current_page(), REGENERATE


def test_the_stage_runs_only_when_named():
    assert list(stages_up_to("speed")) == [*stages_up_to("saving"), "Stage 9: speed"]
    checks = [stages_up_to(stage) for stage in STAGES if stage != "speed"]
    checks += [groups_of(version, extension=True) for version in PROMISES]
    assert not {one.__name__ for groups in checks for group in groups.values() for one in group} & set(NAMED)


# --- other designs --------------------------------------------------------------------------------------------------

FOLLOWERS_TOO = [
    (STORE, f"{STORE[:-1]}, sync=False)"),
    ("        if sync:\n            self.synced", "        self.synced = min(self.synced, start)\n        if sync:\n            self.synced"),
    ("self.leader == self.name and self.synced <", "self.synced <"),
    (
        "= length\n                    self.commit()",
        "= length\n                    self.changed.notify_all()\n                    self.leader == self.name and self.commit()",
    ),
    (
        ACCEPT,
        '            self.changed.wait_for(lambda: self.synced >= start + len(entries) or self.term > request["term"])\n'
        '            return {**reply, "term": self.term, "matches": self.term == request["term"]}',
    ),
]  # fmt: skip

DESIGNS = {
    "followers sync in the thread": FOLLOWERS_TOO,
    "fixed timeouts": [("self.patience_s = ELECTION_TIMEOUT_S * random.uniform(1, 2)", "pass")],
    "chatty": [
        ("HEARTBEAT_S = 0.1", "HEARTBEAT_S = 0.05"),
        ("ENTRIES_MAX = 1000", "ENTRIES_MAX = 50"),
        ("        self.data = {}\n", "        self.data = {}\n        self.told = {}\n"),
        ("start = self.next[other]", "start, self.told[other] = self.next[other], self.committed"),
        ("self.next[other] < len(self.log)", "(self.next[other] < len(self.log) or self.told.get(other) != self.committed)"),
    ],
    "collects, syncs and then sends": [
        ("                term, length =", "                self.changed.wait_for(bool, 0.01)\n                term, length ="),
        ("self.next[other] < len(self.log)", "self.next[other] < self.synced"),
        ("start + ENTRIES_MAX]", "min(self.synced, start + ENTRIES_MAX)]"),
        ("self.synced = length", "self.synced = length; self.changed.notify_all()"),
    ],
}  # fmt: skip

DUPLICATE = [
    ("                term, length =", "                descriptor = os.dup(self.file.fileno())\n                term, length ="),
    (SYNC, "            try:\n                os.fsync(descriptor)\n                os.close(descriptor)\n"),
]  # fmt: skip


def with_later_stages(tmp_path):
    """Version 3.5, changed as the page says."""
    text = program("3.5").read_text(encoding="utf-8")
    changes = [(old, new.replace("len(self.log)", "self.length()")) for old, new in FAST if old in text]
    refusal = 'request["term_before"]):\n                return reply'
    changes += [
        (refusal, refusal + ' if start > self.length() else {**reply, "term_start": self.term_start(start)}'),
        ('"command": command}])', '"command": command}], sync=False)'),
        ("[self.length() if name", "[self.synced if name"),
        ("if self.term == term:  # otherwise", "if self.term == term and self.leader == self.name:  # otherwise"),
    ]
    return changed(program("3.5"), changes + DUPLICATE, tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("design", DESIGNS)
def test_the_budgets_leave_room_for_other_designs(tmp_path, design):
    assert failures_in(results_of(fast(tmp_path, *DESIGNS[design]), STAGES["speed"])) == {}


@pytest.mark.release
def test_the_documented_optimizations_also_work_with_snapshots_and_membership(tmp_path):
    groups = {"speed": STAGES["speed"], "members": STAGES["members"][-1:]}
    assert failures_in(check.run(with_later_stages(tmp_path), "3.2", groups, range(1, 5))) == {}


@pytest.mark.slow
def test_killing_a_node_closes_its_duplicated_file_descriptors(tmp_path):
    assert Runner(fast(tmp_path, *DUPLICATE), "3.2").run(group_commit.counts_itself_after_its_fsync) is None


# --- waste ----------------------------------------------------------------------------------------------------------

WASTE = {
    "resends confirmed entries": ("idle_bytes", "had already acknowledged", ("start = self.next[other]", "start = 0")),
    "pauses after a mismatch": ("repair_time", "rejected appends: 5", (BACK, f"{BACK}; self.changed.wait_for(bool, 0.1)")),
    "no wake-up": ("one_writer_time", "wake", (WAIT, "self.changed.wait_for(bool, HEARTBEAT_S)")),
    "many heartbeats": ("idle_messages", "heartbeats: ", ("HEARTBEAT_S = 0.1", "HEARTBEAT_S = 0.03")),
    "heartbeat storm": ("idle_messages", "in replicate", (WAIT, "self.changed.wait_for(lambda: self.leader == self.name)")),
    "retries without a pause": ("catch_up_messages", "calls to a dead node", (RETRY, 'not reply["ok"]:\n')),
    "backs off without a limit": (
        "catch_up_time", "Keep retrying",
        ("def replicate(self, other):", "def replicate(self, other, pause_s=0.1):"),
        (RETRY, RETRY.replace("HEARTBEAT_S", "pause_s := pause_s * 2")),
    ),
    "backs off for up to 10 seconds": (
        "catch_up_time", "Keep retrying",
        ("def replicate(self, other):", "def replicate(self, other, pause_s=0.005):"),
        (RETRY, RETRY.replace("HEARTBEAT_S", "pause_s := min(10.24, pause_s * 2)")),
    ),
    "syncs each heartbeat": ("idle_fsyncs", "in vote_for", (ACCEPT, f"            self.vote_for(self.vote)\n{ACCEPT}")),
    "syncs each entry": ("repair_fsyncs", "in store", (STORE, "self.store(index, [entry]); continue")),
    "saves the whole log": (
        "one_writer_disk", "only the new", ('{"start": start, "entries": entries}', '{"start": 0, "entries": self.log}'),
    ),
    "one entry per append": ("catch_up_time", "appends with entries: 30", ("ENTRIES_MAX = 1000", "ENTRIES_MAX = 1")),
    "next starts at 0": ("failover_bytes", "had already acknowledged", ("others, len(self.log))", "others, 0)")),
    "misspells the field": ("repair_messages", '"termstart":290}', ('"term_start": self', '"termstart": self')),
    "goes back to 0": ("repair_bytes", "Back up by term", (BACK, "0")),
    "ignores the length": ("catch_up_bytes", "rejected appends: 30", (BACK, 'reply.get("term_start", start - 1)')),
    "heartbeats leave the timer": (
        "idle_elections", "Elections started: ",
        ('"leader"]\n            self.heard_at =', '"leader"]\n            if entries: self.heard_at ='),
    ),
    "long timeouts": ("failover_time", "1 to 2 seconds", ("ELECTION_TIMEOUT_S = 1.0", "ELECTION_TIMEOUT_S = 3.0")),
    "busy loop": ("idle_time", "never waits", (WAIT, f"self.leader == self.name and {WAIT}")),
    "floods with bytes": ("idle_bytes", "stopped the run", ('"op": "append",', '"op": "append", "pad": "x" * 10**6,')),
    "skips a follower": ("idle_messages", "waited 40 seconds", (WAIT, f'{WAIT}; self.changed.wait_for(lambda: other != "n1" or self.next.get(other, 0) < 9)'), ("> self.patience_s", '> self.patience_s and self.name != "n1"')),
    "skips the disk": ("one_writer_fsyncs", "All nodes lost power", ("        self.load()\n", "        os.fsync = bool\n")),
    "skips the majority": ("one_writer_time", "not committed", ("values()])[len(NAMES) // 2]", "values()])[-1]")),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.ci_cases(3)
@pytest.mark.parametrize("bug", WASTE)
def test_an_inefficient_program_exceeds_a_budget_and_gets_an_explanation(tmp_path, bug):
    name, said, *changes = WASTE[bug]
    failure = Runner(fast(tmp_path, *changes), "3.2").run(NAMED[name])
    assert failure and failure.is_judged and not failure.crash
    assert said in " ".join(str(failure).split())


# --- early acknowledgements -----------------------------------------------------------------------------------------

EARLY = [
    ("counts_itself_after_its_fsync", [GROUP_COMMIT[3][::-1]]),
    ("counts_only_what_its_fsync_covered", [READ_AFTER]),
    ("counts_nothing_after_a_failed_fsync", [('stop(f"{self.name} stops: its log can\'t be synced ({error}).")', "continue")]),
    ("counts_no_fsync_of_replaced_entries", [NEVER_LOWER]),
    ("counts_no_fsync_of_replaced_entries", [("if self.term == term:", "if self.leader == self.name:")]),
    ("confirms_no_repeat_before_its_fsync", FOLLOWERS_TOO[:-1]),
    ("confirms_no_repeat_before_its_fsync", [*FOLLOWERS_TOO, ("lambda: self.synced >=", "lambda: not entries or self.synced >=")]),
    ("confirms_only_what_its_fsync_covered", [*FOLLOWERS_TOO, READ_AFTER]),
    ("syncs_entries_that_replace_others", [*FOLLOWERS_TOO, ("min(self.synced, start)", "self.synced")]),
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("name", "changes"), EARLY)
def test_an_early_acknowledgement_is_refused(tmp_path, name, changes):
    failure = Runner(fast(tmp_path, *changes), "3.2").run(NAMED[name])
    assert failure and failure.blames_its_rule() and "before an fsync had made" in failure.wrong, str(failure)


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("change", "said"),
    [
        (GROUP_COMMIT[1][::-1], "Is the syncing thread started"),
        (("self.changed.notify_all()\n            applied", "applied"), "does the write wake it"),
        (("= length\n                    self.commit()", "= length"), "try to commit after its fsync"),
    ],
)
def test_an_incomplete_fsync_thread_fails_the_group_commit_scenario_with_a_hint(tmp_path, change, said):
    groups = {heading: group[:8] for heading, group in stages_up_to("speed").items()}
    result = check.check(fast(tmp_path, change), "3.2", groups)
    assert result.scenario is group_commit.commits_when_its_fsync_returns and said in result.failure.wrong


def test_each_rule_of_group_commit_has_a_program_that_breaks_it():
    broken = {group_commit.commits_when_its_fsync_returns, *(NAMED[name] for name, _ in EARLY)}
    assert broken == set(scenarios_in(group_commit))


def test_a_simulated_fsync_excludes_later_writes_and_does_not_undo_a_later_fsync(tmp_path):
    (tmp_path / "work").mkdir()
    disk, file = MemoryDisk(tmp_path / "work", tmp_path / "synced"), tmp_path / "work" / "log"
    file.write_text("a")
    disk.sync_all()
    finish_first = disk.begin_sync(file.stat().st_ino)
    file.write_text("ab")
    finish_second = disk.begin_sync(file.stat().st_ino)
    file.write_text("abc")
    finish_second()
    finish_first()
    disk.lose_power()
    assert file.read_text() == "ab"


# --- the report -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_results_table_is_complete_even_after_a_budget_is_exceeded(tmp_path, capsys):
    file = fast(tmp_path, WASTE["many heartbeats"][2])
    budgets = [NAMED[name] for name in ("idle_messages", "idle_fsyncs", "repair_time")]
    assert check.check(file, "3.2", {"Stage 9: speed": budgets}).scenario is budgets[0]
    said = capsys.readouterr().out
    assert said.count("yours") == said.count("over budget") == said.count("repair_time") == 1
    assert "2 of 3 passed" in said and "not measured" not in said


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (["sped"], 2, "Did you mean speed?"),
        (["--only", "many_writer_time"], 2, "Did you mean many_writers_time?"),
        (["--only", "idle_time"], 0, "To check its safety: "),
    ],
)
def test_the_check_names_the_command_to_run_next(tmp_path, capsys, arguments, code, said):
    assert check.main(["raft", fast(tmp_path), *arguments]) == code
    assert said in capsys.readouterr().out


@pytest.mark.release
def test_json_output_includes_the_measurement_and_html_output_includes_the_run(tmp_path, capsys):
    page = tmp_path / "story.html"
    assert check.main(["raft", str(program("3.2")), "--only", "idle_time", "--json", "--html", str(page)]) == 0
    [scenario] = json.loads(capsys.readouterr().out)["scenarios"]
    assert scenario["figure"] == {"value": 40, "unit": "ms per write", "budget": 80, "best": BEST["idle_time"]}
    assert "reply = self.ask(other, request)" in page.read_text(encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["can't see the program's fsyncs", "uses subprocess"])
def test_a_figure_that_can_not_be_measured_is_not_zero(tmp_path, capsys, reason):
    if "fsyncs" in reason:
        file = changed(VARIANTS / "database.py", [], tmp_path)
    else:
        file = fast(tmp_path, ("self.load()", "self.load(); subprocess.run('true')"))
    assert check.main(["raft", file, "--only", "idle_fsyncs"]) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert "idle_fsyncs not measured" in said and "idle_time not measured" in said and reason in said
    assert check.main(["raft", file, "--only", "idle_fsyncs", "--json", "--strict"]) == 3
    [scenario] = json.loads(capsys.readouterr().out)["scenarios"]
    assert scenario["figure"]["value"] is None and not scenario["judged"]


@pytest.mark.slow
def test_a_breakpoint_works_during_a_performance_scenario(tmp_path):
    file = fast(tmp_path, ("        return length\n", "        breakpoint()\n        return length\n"))
    command = [sys.executable, "-m", "course.check", "raft", file, "--only", "repair_time"]
    ran = subprocess.run(command, cwd=REPOSITORY, input="p term, length\nq\n", capture_output=True, text=True)
    assert ran.returncode == 0 and "(15, 290)" in ran.stdout
