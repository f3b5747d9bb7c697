"""Mutation testing tells a mutant that a test catches from one that it misses."""

import ast
import subprocess
import sys

import pytest

from tests.mutants.planting import Mutant, planted
from tests.mutation.__main__ import SOURCES, python_files
from tests.mutation.arguments import without_an_argument
from tests.mutation.functions import mutations, probes
from tests.support.processes import REPOSITORY, environment

pytestmark = pytest.mark.slow

SOURCE = """
class Journal:
    @staticmethod
    def save(records, file, synced):
        while records:
            file.append(records.pop())
        synced.append("journal")
        file.reverse()
        if not file:
            raise ValueError
"""
TESTS = """
from journal import Journal
def test_order():
    Journal.save([1, 2], file := [], [])
    assert file == [1, 2]
def test_that_always_fails():
    Journal.save([1], [], [])
    assert False
"""


def test_each_mutant_gets_its_verdict(tmp_path):
    (tmp_path / "journal.py").write_text(SOURCE)
    (tmp_path / "test_journal.py").write_text(TESTS)
    command = [sys.executable, "-m", "tests.mutation", "journal.py", "--tests", "test_journal.py"]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment(), text=True)
    assert [line.split("\t")[:2] for line in output.splitlines() if "\t" in line] == [
        ["hangs", "journal.py:6: delete file.append(records.pop())"],
        ["survived", "journal.py:7: delete synced.append('journal')"],
        ["caught", "journal.py:8: delete file.reverse()"],
        ["caught", "journal.py:9: not file -> not not file"],
        ["unreached", "journal.py:10: delete raise ValueError"],
    ]
    assert "Ignoring test_journal.py::test_that_always_fails" in output


def test_every_default_function_can_be_patched_and_both_clients_get_each_mutant(monkeypatch):
    monkeypatch.chdir(REPOSITORY)
    files = python_files(SOURCES)
    with planted(Mutant("probes", "", tuple(patch for file in files for patch in probes(file)))):
        pass
    first, *_ = mutations(next(file for file in files if file.name == "locks.py"))
    assert [patch.where.split(".")[2] for patch in first.bug().patches] == ["aio", "generated"]


@pytest.mark.parametrize(
    ("call", "mutants"),
    [
        ("forwarding.ask_leader(request, responder, user)", ["forwarding.ask_leader(request, responder)"]),
        ("forwarding.ask_leader(request, responder)", []),
        ("partial(self.ask_leader, request, responder, user)", ["partial(self.ask_leader, request, responder)"]),
        ("partial(begin_it, user=user)", ["partial(begin_it)"]),
        ("may_unregister(connection=connection)", []),
        ("_limit_time(action, request, responder, 5)", []),
        ("prepare_read(request)", []),
    ],
)
def test_only_optional_arguments_are_left_out(call, mutants):
    assert [ast.unparse(one) for one in without_an_argument(ast.parse(call, mode="eval").body)] == mutants
