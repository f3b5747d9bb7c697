"""Compares the Python reference with the public API. test_docs.py checks its links, and that it is up to date."""

import ast
import builtins
import importlib
import inspect
import re
import typing
from pkgutil import resolve_name

import pytest

import ddb
from bin.python_reference import IMPLIED, Entry, Reference, wrapped
from tests.compatibility.python_surface import MODULES, exported_by, members_of
from tests.support.manual import blocks
from tests.support.processes import REPOSITORY

TEXT = "".join(page.read_text(encoding="utf-8") for page in sorted(REPOSITORY.glob("docs/python*.md")))
ENTRIES = dict(re.findall(r"^#+ `([\w.]+)`\n(.*?)(?=^#+ )", TEXT + "# ", re.MULTILINE | re.DOTALL))
CLASSES = {resolve_name(name): name for name in ENTRIES if name[:4] == "ddb." and inspect.isclass(resolve_name(name))}


def signature(name: str) -> str:
    text = ENTRIES[name]
    return next(blocks(text, "py"))[1] if text.startswith("\n```py\n") else ""


def prose(name: str) -> str:
    return " ".join(re.sub(r"```.*?```|<!--.*?-->", "", ENTRIES[name], flags=re.DOTALL).split())


@pytest.mark.parametrize("module", MODULES)
def test_every_public_name_has_an_entry(module: str) -> None:
    for name in exported_by(importlib.import_module(module)).keys() - {"aio", "__version__"}:
        assert any(f"{home}.{name}" in ENTRIES for home in (module, "ddb", "ddb.client")), name


def test_every_public_member_has_an_entry_or_appears_in_that_of_its_class() -> None:
    for cls, name in CLASSES.items():
        bases = [base for base in cls.__mro__ if base in CLASSES]
        for member, value in members_of(cls).items():
            if member in IMPLIED or any(f"{base.__name__}.{member}" in ENTRIES for base in bases):
                continue
            mention = rf"\[`{member}`\]" if callable(value) else rf"`{member}`|\b{member}: "
            assert any(re.search(mention, ENTRIES[CLASSES[base]]) for base in bases), f"{name}.{member}"


def test_an_undocumented_attribute_does_not_inherit_the_docstring_of_its_class() -> None:
    assert "IncrResult.ttl_s" not in ENTRIES


def test_no_internal_member_has_an_entry() -> None:
    for cls in CLASSES:
        assert {name.split(".")[1] for name in ENTRIES if name.startswith(f"{cls.__name__}.")} <= members_of(cls).keys()


def test_every_entry_has_its_own_anchor() -> None:
    anchors = [re.sub(r"[`.]", "", heading.lower()) for heading in re.findall(r"^#+ (.*)", TEXT, re.MULTILINE)]
    assert [name for name in ENTRIES if anchors.count(name.lower().replace(".", "")) != 1] == []


def test_every_entry_has_a_description_in_plain_markdown() -> None:
    assert not re.search(r"```\{|ddb\.(client|tools)\.[a-z_]+\.| at 0x", TEXT)
    for name in ENTRIES:
        assert re.sub(r"\*\*[\w ]+:\*\*.*?\.( |$)", "", prose(name)), name
        assert not re.search(r"::( |$)|``|:\w+:`|:(param|returns?|raises)\b|>>>", prose(name)), name


def test_every_type_in_a_signature_is_standard_or_has_a_link() -> None:
    standard = {*dir(builtins), *typing.__all__, "Path", "PathLike"} - {"Counter", "Ellipsis", "Unpack"}
    for name in ENTRIES:
        types = set(re.findall(r"(?<!threading\.)\b[A-Z][a-z]\w+", signature(name))) - standard - {*name.split(".")}
        assert types <= set(re.findall(r"\[`(\w+)`\]", prose(name))), name


def test_every_signature_takes_the_same_arguments_as_its_function() -> None:
    homes = {cls.__name__: name for cls, name in CLASSES.items()}
    for name in ENTRIES:
        if found := re.match(r"(?:def|class) (.*)\n", signature(name), re.DOTALL):
            home, _, last = name.rpartition(".")
            real = inspect.signature(resolve_name(f"{homes.get(home, home)}.{last}")).parameters.values()
            shown = ast.parse(f"def {found[1]}: pass").body[0].args
            kinds = [shown.posonlyargs, shown.args, [shown.vararg], shown.kwonlyargs, [shown.kwarg]]
            arguments = [(one.arg, kind) for kind, group in enumerate(kinds) for one in group if one]
            assert arguments == [(one.name, one.kind) for one in real if one.name != "self"], name


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Client.lock", "    wait_s: float | None = None,\n"),
        ("Client.lock", "[`NotInTime`](python.md#ddbnotintime)"),
        ("Client.lock", "](recipes.md)"),
        ("Client.put", '```pycon\n>>> db.put("city", "Oslo")'),
        ("Client.get", "-> Item | None"),
        ("ddb.start_node", 'Example:\n\n```py\nwith ddb.start_node("data")'),
        ("ddb.testing.Cluster", "nodes: int = 1"),
        ("ddb.OutcomeUnknown", "**Subclass of:** [`Timeout`](#ddbtimeout)"),
        ("ddb.Election", "[`acquire`](#lockacquire)"),
        ("ddb.Queue", "[`close`](#queueclose)"),
        ("Session.db", "db: Client\n"),
        ("Cluster.data_dir", "data_dir: Path\n"),
        ("Lock.ttl_s", "ttl_s: float\n```\n\nThe TTL"),
    ],
)
def test_entries_show_types_examples_and_inherited_members(name: str, expected: str) -> None:
    assert expected in ENTRIES[name]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Client.put", "use `await`."),
        ("Lock.acquire", "use `await`."),
        ("Client.watch", "use `await` or `async with` (see [`Opening`](#ddbaioopening))."),
        ("Client.keys", "use `async for`."),
        ("Client.lock", "don't await this call; use `async with` for a block."),
        ("Client.transact", "use `await`; `function` is a `Callable[[Attempt], Awaitable[T]]`."),
        ("Client.__setitem__", "not available."),
        ("Watch.close", "`await` is optional."),
        ("Attempt.put", ""),
    ],
)
def test_entries_say_how_asyncio_differs(name: str, expected: str) -> None:
    assert prose(name).partition("**With asyncio:** ")[2] == expected


def test_parameter_names_are_not_linked_and_code_spans_are_not_escaped() -> None:
    reference = Reference({"a.md": "<!-- api: Client.lease Client.get -->\n<!-- end -->"})
    text = reference.prose(Entry("a.md", ddb.Client, "put"), "`lease` `get` ``a <\n$b`` <b> $A")
    assert text == r"`lease` [`get`](#clientget) `a < $b` \<b> \$A"


@pytest.mark.parametrize("word", ["-", "1.", "#", ">", "+"])
def test_wrapping_never_starts_a_list_or_a_heading(word: str) -> None:
    assert wrapped(f"{'a' * 118} b {word} c").splitlines()[1] == f"b {word} c"


def test_stale_entries_are_replaced_and_the_text_around_them_is_kept() -> None:
    text = Reference({"a.md": "# A\n<!-- api: Item -->\n### stale\n<!-- end -->\nkept\n"}).page("a.md")
    assert text.startswith("# A\n<!-- api: Item -->\n\n## `ddb.Item`\n")
    assert text.endswith("<!-- end -->\nkept\n")
    assert "stale" not in text


def test_a_missing_end_does_not_swallow_the_next_section() -> None:
    with pytest.raises(SystemExit, match="needs one <!-- end -->"):
        Reference({"a.md": "# A\n<!-- api: Item -->\n## B\n<!-- api: Event -->\n<!-- end -->\n"}).page("a.md")
