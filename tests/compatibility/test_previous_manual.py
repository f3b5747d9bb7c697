"""The examples in the previous release's manual work with today's code, once the steps in breaks.py are applied."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing
from pathlib import Path

import pytest

import ddb
from tests.compatibility.breaks import BREAKS, Break
from tests.support import releases
from tests.support.alone import emptied
from tests.support.documents import run_documents
from tests.support.examples import check
from tests.support.harness import Cluster
from tests.support.manual import blocks
from tests.support.processes import REPOSITORY


def upgrade(pages: list[Path], breaks: list[Break]) -> None:
    """Apply the edits of `breaks` to `pages`. Each must be needed, so that the list can't go stale."""
    for old, new in (edit for one in breaks for edit in one.edits):
        affected = [page for page in pages if old in page.read_text(encoding="utf-8")]
        assert affected, f"the previous manual has no {old!r}"
        for page in affected:
            page.write_text(page.read_text(encoding="utf-8").replace(old, new), encoding="utf-8")


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    directory = tmp_path_factory.mktemp("manual")
    for part in ("README.md", "docs"):
        releases.extract(releases.PREVIOUS, part, directory)
    found = [directory / "README.md", *sorted(directory.glob("docs/*.md"))]
    upgrade(
        found, [*BREAKS, Break("", "", ((f"  {releases.PREVIOUS}  ", f"  {ddb.__version__}  "),))]
    )  # in `ddb status`
    # `ddb import` says more on standard error now, which breaks no program.
    said = " s. The input was read as a backup of revision 7.\n"
    upgrade(found, [Break("", "", ((said, f" s: 1 created.{said[3:]}ddb: To undo this: …\n"),))])
    return found


@pytest.mark.slow
def test_the_commands_and_programs_of_the_previous_manual_print_what_it_says(pages: list[Path], tmp_path: Path) -> None:
    assert sum("```console" in page.read_text(encoding="utf-8") for page in pages) > 20
    run_documents(pages, tmp_path)


def test_the_examples_of_the_previous_python_reference_print_what_it_says(pages: list[Path], alone: Cluster) -> None:
    sessions = [session for page in pages for _, session in blocks(page.read_text(encoding="utf-8"), "pycon")]
    assert len(sessions) > 20
    with closing(asyncio.new_event_loop()) as loop:
        for session in sessions:
            for db in emptied(alone):
                check(session, {"db": db, "servers": alone.addresses, "connect": ddb.connect}, loop)


@pytest.mark.slow
def test_a_broken_example_fails_until_a_listed_break_covers_it(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("```console\n$ ddb tally\n0\n```\n", encoding="utf-8")
    with pytest.raises(AssertionError, match="ddb tally"):
        run_documents([page], tmp_path / "before")
    upgrade([page], [Break("ddb tally", "ddb count", (("ddb tally", "ddb count"),))])
    run_documents([page], tmp_path / "after")


@pytest.mark.parametrize("one", BREAKS, ids=lambda one: one.before)
def test_the_changelog_has_the_upgrade_step_of_each_break(one: Break) -> None:
    newest = (REPOSITORY / "CHANGELOG.md").read_text(encoding="utf-8").partition(f"\n## {releases.PREVIOUS}\n")[0]
    entries = [" ".join(entry.split()) for entry in re.split(r"(?m)^- ", newest)]
    assert any(f"`{one.before}`" in entry and f"`{one.after}`" in entry for entry in entries)
