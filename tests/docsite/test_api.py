"""Compares the Python reference on the built site with the public API."""

import builtins
import importlib
import re
import typing
from pkgutil import resolve_name

import pytest
from bs4 import BeautifulSoup, Tag

import ddb
from tests.compatibility.python_surface import MODULES, exported_by, members_of
from tests.support.processes import REPOSITORY

Entries = dict[str, Tag]

IMPLIED = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__await__", "__aiter__", "__next__", "__bool__"}
"""The description of a class covers these."""

FIELDS = ":scope > dt .sig-param > :first-child, :scope > dd > p code"
"""A plain attribute may appear in its class's signature or description instead of having its own entry."""


@pytest.fixture(scope="module")
def entries() -> Entries:
    """Each entry by its full name. Its `dt` is the signature."""
    pages = [BeautifulSoup(path.read_bytes(), "html.parser") for path in REPOSITORY.glob("build/site/docs/python*")]
    assert pages, "build the site first: bin/test -e docs"
    return {entry.dt["id"]: entry for page in pages for entry in page.select("dl.py")}


def classes(entries: Entries) -> dict[type, str]:
    return {resolve_name(name): name for name, entry in entries.items() if {"class", "exception"} & {*entry["class"]}}


def description(entry: Tag) -> Tag:
    return entry.find("dd", recursive=False)


def links(tag: Tag) -> set[str]:
    return {link["href"].partition("#")[2] for link in tag.select("a.reference")}


@pytest.mark.parametrize("module", MODULES)
def test_every_public_name_has_an_entry(entries: Entries, module: str) -> None:
    for name in exported_by(importlib.import_module(module)).keys() - {"aio", "__version__"}:
        assert any(f"{home}.{name}" in entries for home in (module, "ddb", "ddb.client")), name


def test_every_public_member_has_an_entry(entries: Entries) -> None:
    names, missing = classes(entries), []
    for cls, name in names.items():
        homes = [names[base] for base in cls.__mro__ if base in names]
        if issubclass(cls, ddb.Semaphore):
            homes.append("ddb.Lock")  # which lists the members that all locks share
        fields = {tag.text for home in homes for tag in entries[home].select(FIELDS)}
        fields -= {member for member, value in members_of(cls).items() if callable(value)}
        for member in members_of(cls).keys() - IMPLIED:
            if member not in fields and not any(f"{home}.{member}" in entries for home in homes):
                missing.append(f"{name}.{member}")
    assert not missing, " ".join(sorted(missing))


def test_no_internal_member_has_an_entry(entries: Entries) -> None:
    for cls, name in classes(entries).items():
        shown = {entry.removeprefix(f"{name}.") for entry in entries if entry.startswith(f"{name}.")}
        assert shown <= members_of(cls).keys(), name


def test_every_entry_has_a_description_and_no_internal_names(entries: Entries) -> None:
    assert [name for name, entry in entries.items() if not description(entry).find("p", recursive=False)] == []
    for name, entry in entries.items():
        assert not re.search(r"ddb\.(client|tools)\.[a-z_]+\.| at 0x|`", entry.text), name


def test_every_type_in_a_signature_is_standard_or_a_link(entries: Entries) -> None:
    standard = {*dir(builtins), *typing.__all__, "Path", "PathLike"} - {"Counter", "Ellipsis", "Unpack"}
    for name, entry in entries.items():
        types = set(re.findall(r"(?<!threading\.)\b[A-Z][a-z]\w+", entry.dt.text)) - standard - {*name.split(".")}
        assert types <= {link.rpartition(".")[2] for link in links(entry.dt)}, name


def test_signatures_show_types_and_defaults(entries: Entries) -> None:
    assert "wait_s: float | None = None" in entries["ddb.Client.lock"].dt.text
    assert "nodes: int = 1" in entries["ddb.testing.Cluster"].dt.text
    assert links(entries["ddb.Client.put"].dt) == {"ddb.client.Conditions", "ddb.Lease", "ddb.PutResult"}
    assert "ddb.Item" in links(entries["ddb.Client.get"].dt)
    assert "(" not in entries["ddb.Lock"].dt.text


def test_descriptions_link_to_exceptions_but_not_from_parameters(entries: Entries) -> None:
    assert "ddb.NotInTime" in links(description(entries["ddb.Client.lock"]))
    assert "ddb.NoLeader" in links(description(entries["ddb.testing.Cluster.leader"]))
    assert "ddb.Timeout" in links(description(entries["ddb.OutcomeUnknown"]))
    assert "ddb.Client.lease" not in links(description(entries["ddb.Client.put"]))
