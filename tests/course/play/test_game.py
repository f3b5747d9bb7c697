"""Moves on a simulated cluster, without a browser."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from course.player import games
from course.player.game import Setup
from course.player.moves import AT_LINKS, AT_MESSAGES, AT_NODES, Move, Order
from course.player.sources import CHAPTERS, Source
from tests.course.programs import VARIANTS, changed, program
from tests.support.harness import wait

VOTE = "            may_vote = "


def events_of(file, moves=(), until=3.0, nodes=3):
    with closing(Source(file, Setup())) as source:
        return source.run(Order(tuple(moves), until), nodes)["events"]


def of_kind(events, kind):
    return [event for event in events if event["kind"] == kind]


def fates(events, label, receiver):
    ids = [one["id"] for one in of_kind(events, "sent") if (one["label"], one["receiver"]) == (label, receiver)]
    return [(one["fate"], round(one["at"], 3)) for one in of_kind(events, "fate") if one["id"] in ids]


def play_at_random(source, seed, nodes, count=60):
    """Step and move as the page does. Return the moves, the events and the time."""
    chance, moves, events, now, edition = random.Random(seed), [], [], 1.0, None
    for _ in range(count):
        kind, names = chance.choice([*AT_MESSAGES, *AT_LINKS, *AT_NODES, "start", "start", "heal", "wake"]), "12345"
        fields = dict(zip(("node", "other"), (f"n{digit}" for digit in chance.sample(names[:nodes], 2)), strict=True))
        if kind in AT_MESSAGES and (sent := of_kind(events, "sent")):
            one = chance.choice(sent[-4:])
            fields = {"node": one["sender"], "other": one["receiver"], "op": one["op"], "is_reply": one["is_reply"]}
        if kind == "pause" and (code := of_kind(events, "code")):
            fields["spot"] = chance.choice(code)["spot"]
        moves.append(Move(now + 1e-6, kind, **fields))
        order = Order(tuple(moves), now + chance.choice((1e-6, 0.01, 0.1, 1)), now + 0.06, len(events), now)
        reply = source.run(order, nodes, edition)
        assert reply["kept"] == len(events)
        events, now, edition = events + reply["events"], reply["until"], reply["edition"]
        if of_kind(events, "end"):
            break
    return moves, events, now


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    "file", [*map(program, ("2.2", "3.2", "3.5")), *sorted(VARIANTS.glob("*.py"))], ids=lambda file: file.stem
)
def test_random_moves_do_not_break_a_correct_program_and_replay_deterministically(file):
    nodes = 5 if file.stem == "v3_5" else 3
    with closing(Source(file, Setup())) as source:
        moves, events, until = play_at_random(source, 1, nodes)
    assert of_kind(events, "end") == [] and of_kind(events, "ran")
    assert events_of(file, moves, until, nodes) == events


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("file", [*map(program, CHAPTERS), VARIANTS / "actor.py"], ids=lambda file: file.stem)
def test_each_program_shows_one_leader_and_omits_state_fields_it_does_not_have(file):
    events = events_of(file, [Move(3, "write", "n1"), Move(4, "read", "n1")], until=5)
    states = [event["state"] for event in of_kind(events, "node")]
    assert sum(state.get("role") == "leader" for state in states) == 1
    assert any("term" in state for state in states) == (file.stem not in ("v2_1", "v2_2", "v3_0"))
    assert any("timer" in state for state in states) == (file.stem != "actor")
    assert [one["label"] for one in of_kind(events, "sent") if one["receiver"] == "client"] == ["ok", "Oslo"]


def test_a_message_is_held_delivered_repeated_or_dropped():
    moves = [
        Move(0.1, "timeout", "n3"),
        Move(0.11, "hold", "n3", "n1", "vote"),
        Move(0.12, "drop", "n3", "n2", "vote"),
        Move(0.8, "deliver", "n3", "n1", "vote"),
        Move(0.9, "repeat", "n3", "n1", "vote"),
        Move(0.99, "drop", "n3", "n2", "vote"),
    ]
    events = events_of(program("3.2"), moves, until=1)
    assert fates(events, "vote?", "n1") == [("held", 0.11), ("arrived", 0.8), ("arrived", 0.925)]
    assert fates(events, "vote?", "n2") == [("lost", 0.12)]
    assert fates(events, "granted", "n3") == [("lost", 0.825), ("lost", 0.95)]  # nobody waits for either
    assert of_kind(events, "note")[-1]["text"].endswith("was skipped because there is no such message from n3 to n2.")


@pytest.mark.slow
def test_simultaneous_messages_are_each_linked_to_their_own_source_lines():
    events = events_of(program("3.2"), until=1.06)
    functions = {event["id"]: event["function"] for event in of_kind(events, "code")}
    first, second = ({functions[line] for line in event["lines"]} for event in of_kind(events, "ran")[-2:])
    assert {"lead", "replicate"} <= first and second == {"ask_for_vote", "enter_term"}


@pytest.mark.slow
@pytest.mark.parametrize(("move", "is_broken"), [("kill", False), ("power", True)])
def test_only_a_power_cut_shows_a_missing_fsync(tmp_path, move, is_broken):
    copy = changed(program("3.2"), [("flush()\n            os.fsync(self.file.fileno())", "flush()")], tmp_path)
    ends = of_kind(events_of(copy, [Move(2, move, "n1"), Move(2.1, "start", "n1")]), "end")
    wrong = ["n1 reached term 1, but later acted as if it were in term 0."] * is_broken
    assert [end["verdict"]["This went wrong:"].splitlines()[0] for end in ends] == wrong


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("mistake", "said"),
    [
        ("if if", "SyntaxError"),
        ("1 / 0", "ZeroDivisionError"),
        ("self.give_vote(request)", "a lock that it already holds"),
        ("while True: print('x' * 100)", "spinning in a loop"),
    ],
)
def test_a_program_error_stops_the_run_and_reports_the_line_number(tmp_path, mistake, said):
    copy = changed(program("3.2"), [(VOTE, f"            {mistake}\n{VOTE}")], tmp_path)
    line = Path(copy).read_text(encoding="utf-8").split(VOTE)[0].count("\n")
    events = events_of(copy, until=5)
    verdict = events[-1]["summary"]
    assert said in verdict and f"line {line}" in verdict and len(str(events)) < 300_000


@pytest.mark.slow
def test_an_edit_of_an_imported_file_is_noticed(tmp_path):
    copy = changed(program("3.2"), [("import time\n", "import time\nimport words\n")], tmp_path)
    with closing(Source(copy, Setup())) as source:
        for word in ("old", "new"):
            Path(copy).with_name("words.py").write_text(f"print({word!r})")
            assert of_kind(source.run(Order((), 0.1))["events"], "output")[0]["text"].startswith(word)


@pytest.mark.release
def test_changing_a_past_move_reuses_a_cached_simulation_and_gives_the_same_events(monkeypatch):
    monkeypatch.setattr(games, "SPARE_EVERY_S", 2)
    old, new = ((Move(1.5, "write", "n1"), Move(2.5, kind, "n3")) for kind in ("kill", "freeze"))
    with closing(games.Games(str(program("3.2")))) as runs:
        runs.run(Setup(), Order(old, 5))
        spare = wait(lambda: next((game for game in runs._waiting if game.until == 2), None), 60)
        assert runs.run(Setup(), Order(new, 5)).events == events_of(program("3.2"), new, 5)
        assert [game.simulator for game in runs._waiting if game.until == 5] == [spare.simulator]
