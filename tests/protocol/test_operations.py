"""The table of operations agrees with the handlers, the commands, the rights and the documentation."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from ddb.errors import Forbidden
from ddb.protocol.commands import WRITES
from ddb.protocol.grammar import LEVELS
from ddb.protocol.operations import OPERATIONS, Action, Operation, Ordering, Retry, Who, properties
from ddb.state.rights import Rights
from tests.support.processes import REPOSITORY, environment
from tests.support.secured import Talk, add_user, secured
from tests.support.simulated import Simulated


def test_the_write_operations_match_the_state_machine_commands() -> None:
    assert {op for op, operation in OPERATIONS.items() if operation.action is Action.WRITE} == WRITES


@pytest.mark.parametrize("op", OPERATIONS)
def test_the_declared_properties_of_each_operation_are_consistent(op: str) -> None:
    operation = OPERATIONS[op]
    is_write = operation.action is Action.WRITE
    assert is_write is (operation.ordering in (Ordering.WRITE, Ordering.RANGE_DELETE))
    assert is_write or not operation.on_full_disk
    assert is_write or operation.retry is not Retry.IN_SESSION
    assert not (is_write and operation.between_members), "writes go to the leader in batches"
    assert operation.takes_user or operation.who not in (Who.BY_KEYS, Who.OWNER), "only its handler can check that"
    if operation.without_leader and operation.who is Who.ADMINISTRATORS:
        assert op in ("health", "trace"), "the right may have been taken away, so only monitoring may skip the leader"


@pytest.mark.parametrize("op", OPERATIONS)
def test_each_operation_is_documented(op: str) -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in (REPOSITORY / "docs").glob("protocol*.md"))
    assert re.search(rf'[`"]{op}[`"]', text)


@pytest.mark.parametrize("op", ["of_a_later_version", "nodes", "", None, 7, ["get"], {"op": "get"}])
def test_a_node_refuses_an_operation_that_is_not_declared(op: object) -> None:
    one = Simulated(1)
    one.settle()
    assert Talk(one, one.leader, "").ask(op=op)["error"] == "bad_request"


def test_an_unknown_operation_is_never_retried_or_authorized() -> None:
    assert {properties(op).retry for op in ("of_a_later_version", None, ["get"])} == {Retry.NEVER}
    with pytest.raises(Forbidden, match="no rule"):
        Rights({"": "rw"}).check(["of_a_later_version"])


@pytest.mark.slow
def test_the_steps_in_the_contributing_guide_add_a_working_operation_and_write(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "ddb", tmp_path / "ddb")
    guide = (REPOSITORY / "CONTRIBUTING.md").read_text(encoding="utf-8")
    steps = re.findall(r"\n\d\. [^`]*`(ddb/\S+)`(?s:.*?)```diff\n    (.*\n)((?:   \+.*\n)+)", guide)
    level = LEVELS[-1] + 1
    raised = (
        "ddb/protocol/grammar.py",
        f"LEVELS: Final = {LEVELS}\n",
        f"LEVELS = 1, {level}\nTOGGLE_LEVEL = {level}\n",
    )
    for name, context, added in [*steps, raised]:
        source = (tmp_path / name).read_text(encoding="utf-8")
        assert source.count(context) == 1
        added = re.sub(r"(?m)^   \+", "", added)
        (tmp_path / name).write_text(source.replace(context, context + added), encoding="utf-8")
    program = """if True:
        from tests.support.secured import Talk, add_user, secured
        from tests.support.simulated import Simulated
        from ddb.cluster import founding
        founding.LEVELS = 1, founding.LEVELS[-1] - 1
        with secured():
            one = Simulated(3)
            one.settle()
            add_user(one, "bob", {"a": "rw"})
            print(Talk(one, one.leader, "bob").ask(op="uptime")["seconds"] > 0)
            print(Talk(one, one.leader, "").ask(op="uptime")["error"])
            bob = Talk(one, one.followers[0], "bob")
            print("ddb upgrade" in bob.ask(op="toggle", key="a")["message"])
            Talk(one, one.leader, None).ask(op="upgrade")
            client = bob.ask(op="session_open")["client"]
            print(*(bob.ask(op="toggle", key="a", client=client, seq=seq)["value"] for seq in (1, 1, 2)))
            print(bob.ask(op="toggle", key="b")["error"])
    """
    command = [sys.executable, "-c", program]  # which finds the ddb in its directory first
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["True", "unauthorized", "True", "True", "True", "False", "forbidden"], done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("who", [Who.ADMINISTRATORS, Who.MONITORS, Who.WRITERS, Who.USERS], ids=str)
def test_a_handler_on_the_leader_receives_the_calling_user_after_permissions_are_checked(
    who: Who, monkeypatch: pytest.MonkeyPatch
) -> None:
    def tell_user(request: dict, responder: Any, user: int = 0) -> None:
        responder.reply(b'{"ok":true,"user":%d}' % user)

    operation = Operation(Action.QUERY, who, Retry.HARMLESS, Ordering.READ, between_members=True, takes_user=True)
    with secured():
        three = Simulated(3, expect=3)
        three.settle()
        add_user(three, "bob", {"a": "r"})
        add_user(three, "ada", {"": "admin"})
        monkeypatch.setitem(OPERATIONS, "whoami", operation)
        for node in three.cluster.running:
            node.service._ops["whoami"] = (
                operation,
                operation.known_fields,
                node.service._forwarding.at_leader(tell_user),
            )
            node.service._answered["whoami"] = node.service._answered["ping"]
        for name in (three.leader, three.followers[0]):
            of_bob, of_ada = (Talk(three, name, token).ask(op="whoami") for token in ("bob", "ada"))
            assert of_ada["user"] > 0
            assert 0 < of_bob["user"] != of_ada["user"] if who is Who.USERS else of_bob["error"] == "forbidden"
