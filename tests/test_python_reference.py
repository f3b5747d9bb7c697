"""Compares the Python reference with the public API. test_docs.py checks its links, and that it is up to date."""

import ast
import asyncio
import builtins
import importlib
import inspect
import re
import typing
from pkgutil import resolve_name
from types import ModuleType

import pytest

import ddb
from bin.python_definitions import COMMON_TYPES, members
from bin.python_reference import IMPLIED, OPERATORS, Entry, Reference, wrapped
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


def rows(text: str) -> dict[str, str]:
    """The rows of the tables in `text` that start with code, by that code."""
    return dict(re.findall(r"^\| `([^`]+)` \| (.*) \|$", text, re.MULTILINE))


def exported_by(module: ModuleType) -> set[str]:
    """The names in `__all__`. Without one, the constants, and what is defined in the module or in the client."""
    return set(getattr(module, "__all__", ())) or {
        name
        for name, thing in vars(module).items()
        if not name.startswith("_")
        if name.isupper() or getattr(thing, "__module__", "").startswith((module.__name__, "ddb.client."))
    }


@pytest.mark.parametrize("module", ["ddb", "ddb.aio", "ddb.client", "ddb.errors", "ddb.testing"])
def test_every_public_name_has_an_entry_or_a_row(module: str) -> None:
    in_rows = {re.split(r"\W", code)[0] for code in rows(TEXT)}
    of_servers = set(re.findall(r"`(\w+)`", TEXT.partition("the servers' own use:")[2].partition(".")[0]))
    for name in exported_by(importlib.import_module(module)) - {"aio", "__version__"} - in_rows - of_servers:
        assert any(f"{home}.{name}" in ENTRIES for home in (module, "ddb", "ddb.client")), name


def members_shown(cls: type) -> set[str]:
    """The names that a reader finds under `cls`: in its text, tables and subsections, or by following "Also has"."""
    text = ENTRIES[CLASSES[cls]]
    names = {*re.findall(r"`(\w+)[`:]", text), *re.findall(r"(\w+)[:=,)]", signature(CLASSES[cls]))}
    names |= {name.split(".")[1] for name in ENTRIES if name.startswith(f"{cls.__name__}.")}
    operators = rows(TEXT if cls is ddb.Client else text)
    for name, form in OPERATORS.items():
        pattern = re.escape(form).replace(r"\{\}", "db" if cls is ddb.Client else r"\w+")
        names |= {name for code in operators if re.fullmatch(pattern, code)}
    others = re.findall(r"all members of \[`(\w+)`", text)
    return names.union(*(members_shown(getattr(ddb, other)) for other in others))


def test_every_public_member_appears_under_its_class() -> None:
    for cls, name in CLASSES.items():
        assert members(cls).keys() - IMPLIED - members_shown(cls) == set(), name


def test_an_undocumented_attribute_does_not_inherit_the_docstring_of_its_class() -> None:
    assert rows(ENTRIES["ddb.IncrResult"]) == {}


def test_no_internal_member_has_an_entry() -> None:
    for cls in CLASSES:
        assert {name.split(".")[1] for name in ENTRIES if name.startswith(f"{cls.__name__}.")} <= members(cls).keys()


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
        home = next((CLASSES[cls] for cls in CLASSES if cls.__name__ == name.split(".")[0]), name)
        assert types <= set(re.findall(r"\[`(\w+)`\]", prose(name) + prose(home))), name


def test_a_type_of_the_standard_library_is_not_linked_to_its_namesake() -> None:
    assert "threading.Event" in signature("Queue.work") and "ddbevent" not in ENTRIES["Queue.work"]


def test_the_types_that_signatures_omit_are_stated_once() -> None:
    table = TEXT.partition("| optional parameter | type |\n|---|---|\n")[2].partition("\n\n")[0]
    stated = {}
    for _, names, types, _ in (row.split("|") for row in table.splitlines()):
        stated[" | ".join(re.findall("`(.+?)`", types))] = tuple(re.findall("`(.+?)`", names))
    assert stated == {type.removesuffix(" | None"): names for type, names in COMMON_TYPES.items()}


def test_every_signature_takes_the_same_arguments_as_its_function() -> None:
    homes = {cls.__name__: name for cls, name in CLASSES.items()}
    for name in ENTRIES:
        if found := re.match(r"(?:class )?(.*)\n", signature(name), re.DOTALL):
            home, _, last = name.rpartition(".")
            real = inspect.signature(resolve_name(f"{homes.get(home, home)}.{last}")).parameters.values()
            shown = ast.parse(f"def {found[1]}: pass").body[0].args
            kinds = [shown.posonlyargs, shown.args, [shown.vararg], shown.kwonlyargs, [shown.kwarg]]
            arguments = [(one.arg, kind) for kind, group in enumerate(kinds) for one in group if one]
            assert arguments == [(one.name, one.kind) for one in real if one.name != "self"], name


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Client.lock", "lock(name: str, ttl_s=10.0, *, wait_s=None, value=None, on_lost=None) -> Lock"),
        ("Client.lock", "[`NotInTime`](python.md#errors)"),
        ("Client.lock", "](recipes.md)"),
        ("Client.put", '```pycon\n>>> db.put("city", "Oslo")'),
        ("Client.get", "-> Item | None"),
        ("ddb.start_node", 'Example:\n\n```py\nwith ddb.start_node("data")'),
        ("ddb.testing.Cluster", "data_dir: str | os.PathLike[str] | None = None"),
        ("ddb.Election", "all members of [`Lock`](#ddblock)"),
        ("ddb.Queue", "| `name: str` |"),
        ("ddb.Session", "| `db: Client` |"),
        ("ddb.testing.Cluster", "| `data_dir: Path` |"),
        ("ddb.Lock", "| `ttl_s: float` | The TTL"),
        ("ddb.Attempt", r"| `committed: TxnResult \| None` |"),
        ("ddb.Attempt", "| `tx[key] = value` | Equivalent to [`put`](#attemptput)"),
    ],
)
def test_entries_show_types_examples_and_inherited_members(name: str, expected: str) -> None:
    assert expected in ENTRIES[name]


def test_an_error_shows_its_other_base_classes() -> None:
    assert {"LockLost", "OutcomeUnknown(Timeout)", "Unreachable(ConnectionError)"} <= rows(TEXT).keys()


def test_the_examples_of_calls_that_asyncio_does_not_simply_await_run(alone) -> None:
    table = TEXT.partition("| if a call | write |")[2].partition("\n\n")[0]
    examples = re.findall(r" \| `(.*?)`", table)
    assert len(examples) == 5
    body = "".join(f"\n        {code}{' pass' * code.endswith(':')}" for code in examples)
    program = (
        f"async def main(address):\n    async with ddb.aio.connect(address) as db:{body}\n        return queue.name"
    )
    names = {"ddb": ddb}
    exec(program, names)
    assert asyncio.run(names["main"](alone.addresses)) == "mail"


def test_parameter_names_are_not_linked_and_code_spans_are_not_escaped() -> None:
    reference = Reference({"a.md": "# A\n<!-- api: Client.lease Client.get -->\n<!-- end -->"})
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
