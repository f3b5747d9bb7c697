"""What the documentation shows is what happens: its examples run, and its links and names exist."""

from __future__ import annotations

import os
import re
import runpy
from pathlib import Path

import pytest

from ddb.client import periods
from ddb.client.aio import recipe
from tests.support import releases
from tests.support.documents import run_documents
from tests.support.parallel import groups
from tests.support.processes import REPOSITORY, run

DOCUMENTS = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").glob("*.md"))]
SAMPLES = ("start", "client")  # one shows commands, and the other programs
LINKED = [
    *sorted(REPOSITORY.glob("*.md")),
    *sorted((REPOSITORY / "docs").rglob("*.md")),
    REPOSITORY / "bench/README.md",
    REPOSITORY / "tests/README.md",
]


@pytest.mark.parametrize("documents", groups(DOCUMENTS, *(one for one in DOCUMENTS if one.stem in SAMPLES)))
def test_every_example_prints_what_the_document_says(documents: list[Path], tmp_path: Path) -> None:
    run_documents(documents, tmp_path)


def prose(document: Path) -> str:
    """The text of `document` without its fenced blocks."""
    return re.sub(r"^ *```.*?^ *```$", "", document.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


def anchors(document: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of `document`."""
    headings = re.findall(r"^#+ (.*)$", prose(document), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("document", LINKED, ids=lambda path: str(path.relative_to(REPOSITORY)))
def test_every_link_leads_to_a_file_and_a_heading_that_exist(document: Path) -> None:
    for link in re.findall(r"\]\(([^):]+)\)", prose(document)):
        name, _, anchor = link.partition("#")
        target = document.parent / name if name else document
        assert target.exists(), f"{document.name} links to {link}"
        assert not anchor or anchor in anchors(target), f"{document.name} links to {link}"


def test_every_page_and_heading_that_the_code_names_exists() -> None:
    for file in [*(REPOSITORY / "ddb").rglob("*.py"), *(REPOSITORY / "systemd").iterdir()]:
        for page, anchor in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", file.read_text(encoding="utf-8")):
            assert (REPOSITORY / page).exists(), f"{file.name} names {page}"
            assert not anchor or anchor in anchors(REPOSITORY / page), f"{file.name} names {page}#{anchor}"


@pytest.mark.parametrize(
    "document", [*DOCUMENTS, REPOSITORY / "CONTRIBUTING.md", REPOSITORY / "tests/README.md"], ids=lambda path: path.name
)
def test_every_script_shown_in_the_docs_exists_and_is_executable(document: Path) -> None:
    for program in re.findall(r"^ {4}\./(\S+)", document.read_text(encoding="utf-8"), re.MULTILINE):
        assert os.access(REPOSITORY / program, os.X_OK), program


def test_the_index_lists_every_page_of_the_manual() -> None:
    index = prose(REPOSITORY / "docs" / "README.md")
    for page in (REPOSITORY / "docs").glob("*.md"):
        assert page.name == "README.md" or f"({page.name})" in index


def test_the_reference_is_up_to_date() -> None:
    for path, text in runpy.run_path(str(REPOSITORY / "bin/reference.py"))["pages"]().items():
        assert path.read_text(encoding="utf-8") == text, "run python3 bin/reference.py"


def test_the_help_states_the_outage_limit_for_waiters_and_how_early_a_job_may_start() -> None:
    text = " ".join((REPOSITORY / "docs" / "cli.md").read_text(encoding="utf-8").split())
    helps = {part.split()[0]: part for part in text.split("### ddb ")}
    assert f"after about {recipe.POLL_S + recipe.OUTAGE_S:g} s" in helps["lock"]
    assert periods.EARLY == 1 / 4
    assert "a quarter of a period early" in helps["once"]


def test_each_guarantee_names_a_test_that_exists() -> None:
    for promise in re.split(r"^### ", prose(REPOSITORY / "docs" / "guarantees.md"), flags=re.MULTILINE)[1:]:
        named = re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", promise)
        assert named, promise
        for file, test in named:
            assert f"def {test or 'test_'}" in (REPOSITORY / file).read_text(encoding="utf-8"), test


def test_only_the_upgrade_notes_speak_of_releases_before_the_previous_one() -> None:
    for document in DOCUMENTS:
        if document.name != "upgrade-notes.md":
            text = prose(document).replace("| Celery | 5.7.0 |", "")
            assert {release for release in releases.RELEASES if release in text} <= {releases.PREVIOUS}, document.name


def test_the_manual_names_every_alert() -> None:
    rules = (REPOSITORY / "prometheus" / "ddb-rules.yml").read_text(encoding="utf-8")
    named = re.findall(r"`(Ddb[A-Z]\w+)`", prose(REPOSITORY / "docs" / "monitoring.md"))
    assert sorted(named) == sorted(re.findall(r"alert: (\w+)", rules))


def test_only_the_pages_on_compatibility_link_to_the_upgrade_notes() -> None:
    linking = {document.name for document in DOCUMENTS if "upgrade-notes.md" in prose(document)}
    assert linking == {"README.md", "upgrade.md", "guarantees.md"}


def test_the_first_screen_of_the_readme_shows_how_to_run_test_and_learn() -> None:
    screen = "\n".join((REPOSITORY / "README.md").read_text(encoding="utf-8").splitlines()[:40])
    for command in ("ddb up", "$ nc ", "./bin/test", "-m course", "-m ddb.registry", "-m ddb.node -ra"):
        assert command in screen


def test_no_block_of_the_readme_mixes_the_commands_of_two_hosts() -> None:
    for paragraph in (REPOSITORY / "README.md").read_text(encoding="utf-8").split("\n\n"):
        assert "-m ddb.registry" not in paragraph or "-m ddb.node" not in paragraph


def test_the_tutorial_does_not_use_the_address_of_a_node_after_killing_it() -> None:
    text = (REPOSITORY / "docs" / "start.md").read_text(encoding="utf-8")
    killed = re.search(r"^n\d +unreachable +- +(\S+)", text, re.MULTILINE)
    assert killed is not None
    assert killed[1] not in text[killed.end() :]


def test_the_readme_shows_the_figures_of_the_page_on_performance() -> None:
    table = re.findall(
        r"^\|.*", prose(REPOSITORY / "README.md").partition("## Performance")[2].partition("##")[0], re.MULTILINE
    )
    figures = re.findall(r"\| (\d[\d,.]*(?: m?s)?) (?=\|)", "\n".join(table))
    assert len(figures) == 20
    for figure in figures:
        assert figure in prose(REPOSITORY / "docs" / "performance.md")


@pytest.mark.parametrize("page", ["README.md", "docs/install.md"])
def test_every_option_of_a_server_that_a_page_shows_exists(page: str) -> None:
    text = (REPOSITORY / page).read_text(encoding="utf-8")
    shown = re.findall(r"^ {4}python3 -m (ddb\.\w+)(.*)$", text, re.MULTILINE)
    assert {module for module, _ in shown} == {"ddb.registry", "ddb.node"}
    for module, arguments in shown:
        usage = run(module, "--help").stdout.decode()
        for option in re.findall(r"(?<!\S)--?\w[\w-]*", arguments):
            assert re.search(rf"(?<!\S){option}\b", usage), f"{module} has no {option}"
