"""Fills in the Python reference from the signatures and docstrings. Run it with `python3 bin/reference.py`.

A page lists names in `<!-- api: Client.get Item -->`, and their entries replace everything up to `<!-- end -->`.
Docstrings are already Markdown, so they need only links, and fences around their examples.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import itertools
import re
import sys
import textwrap
from collections.abc import Iterator
from pkgutil import resolve_name
from typing import Any, NamedTuple, get_args, get_overloads

import ddb.aio
from ddb.client.results import Kind
from ddb.testing import Fault
from tests.compatibility.python_surface import members_of

BLOCK = re.compile(r"^(<!-- api:([^>]*)-->\n)(?:(?!<!--).*\n)*(?=<!-- end -->$)", re.MULTILINE)
TEXT_WIDTH = 120
CODE_WIDTH = 88

CONSTRUCTORS = {"IncrResult", "Cluster"}
"""The classes whose constructors are shown, besides dataclasses, whose signatures list their fields."""

IMPLIED = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__await__", "__aiter__", "__next__", "__bool__"}
"""The description of a class covers these."""

INTERNAL_TYPES = {
    r"(?<!\.)\b(Core|Operations)\b": "Client",
    r"\bHasId\b": "Lease",
    r"\bStopEvent\b": "threading.Event",
    r"\b(Closing|Ending)\b": "None",
    r"\brequests\.Operations\b": "Mapping | Sequence[Mapping]",
    r"\bKind\b": f"Literal{list(get_args(Kind))}",
    r"\bFault\b": f"Literal{list(get_args(Fault))}",
    r" \| Credentials\b": "",
    r": Unpack\[Tuning\]": "",  # the docstrings list these keywords
    r": Final\b(?!\[)": "",
}
"""Types that users can't import, and what to show instead."""


class Entry(NamedTuple):
    """The attribute `name` of the module or class `parent`, as documented on `page`."""

    page: str
    parent: Any
    name: str

    @property
    def title(self) -> str:
        return f"{self.parent.__name__}.{self.name}"

    @property
    def thing(self) -> Any:
        return getattr(self.parent, self.name, None)


# ------------------------------------------------------------------ reading the code

members = functools.cache(members_of)


@functools.cache
def variables(scope: Any) -> dict[str, tuple[str, str]]:
    """The declaration and description of each variable that a module, a class or its constructor assigns.

    Python discards the descriptions: a string below the assignment, or a `#:` comment beside or above it.
    """
    source = inspect.getsource(scope)
    tree, lines = ast.parse(source), source.splitlines()
    body, types = (tree.body[0] if inspect.isclass(scope) else tree).body, {}
    for node in body:
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            types = {one.arg: one.annotation for one in node.args.args + node.args.kwonlyargs}
            statements = [one for one in ast.walk(node) if isinstance(one, ast.stmt)]
            body = [*body, *sorted(statements, key=lambda one: one.lineno)]
    found = {}
    for node, below in itertools.pairwise([*body, None]):
        match node:
            case ast.Assign([target]) | ast.AnnAssign(target):
                name = declaration = ast.unparse(target).removeprefix("self.")
                if annotation := getattr(node, "annotation", types.get(name)):
                    declaration += f": {ast.unparse(annotation)}"
                if inspect.ismodule(scope) and (not annotation or isinstance(node.value, ast.Constant)):
                    declaration += f" = {ast.unparse(node.value)}"
                comment = re.match(r"(?: *|.*\n.*)#: (.*)", "\n".join(lines[node.lineno - 2 : node.lineno]))
                description = comment[1] if comment else ast.get_docstring(ast.Module([below], [])) or ""
                if description or name not in found:
                    found[name] = declaration, description
    return found


def definition(entry: Entry) -> tuple[str, str]:
    """The signature and docstring of an entry."""
    _, parent, name = entry
    thing = entry.thing
    if isinstance(thing, property):
        return f"{name}: {thing.fget.__annotations__['return']}", inspect.getdoc(thing) or ""
    if inspect.isfunction(thing):
        returns = dict.fromkeys(one.__annotations__["return"] for one in get_overloads(thing) or [thing])
        return signature(f"def {name}", thing, f" -> {' | '.join(returns)}"), inspect.getdoc(thing) or ""
    if inspect.isclass(thing):
        has_constructor = dataclasses.is_dataclass(thing) or name in CONSTRUCTORS
        return signature(f"class {name}", thing) if has_constructor else "", inspect.getdoc(thing) or ""
    if inspect.isclass(parent):
        scopes = [base for base in parent.__mro__ if base.__module__.startswith("ddb")]
    else:  # a constant or a type alias doesn't know its module
        modules = [module for path, module in sorted(sys.modules.items()) if path.startswith(parent.__name__)]
        scopes = [module for module in modules if vars(module).get(name) is thing]
    found = [variables(scope)[name] for scope in scopes if name in variables(scope)]
    return max(found, key=lambda one: bool(one[1]), default=("", ""))


def signature(head: str, function: Any, tail: str = "") -> str:
    """A signature with its annotations as written. A long one has one parameter per line."""
    parts = []
    for one, following in itertools.pairwise([*inspect.signature(function).parameters.values(), None]):
        if one.name == "self":
            continue
        if one.kind is one.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")
        value = "..." if one.default is ... or callable(one.default) else repr(one.default)
        default = "" if one.default is one.empty else f" = {value}"
        parts.append(public(f"{stars}{one.name}: {one.annotation}{default}"))
        if one.kind is one.POSITIONAL_ONLY and (not following or following.kind is not one.kind):
            parts.append("/")
    line = f"{head}({', '.join(parts)}){tail}"
    return line if len(line) <= CODE_WIDTH else "\n".join([f"{head}(", *(f"    {one}," for one in parts), f"){tail}"])


def public(code: str) -> str:
    for internal, shown in INTERNAL_TYPES.items():
        code = re.sub(internal, shown, code)
    return code


def with_asyncio(entry: Entry) -> Iterator[str]:
    """The ways in which a method differs in `ddb.aio`."""
    cls = getattr(ddb.aio, entry.parent.__name__, None)
    if not cls or not inspect.isfunction(entry.thing):
        return
    if entry.name not in members(cls):
        instead = {"__iter__": "use `async for`", "close": "await `aclose()`"}
        yield instead.get(entry.name, "not available")
        return
    method = getattr(cls, entry.name)
    returns = method.__annotations__["return"]
    if inspect.iscoroutinefunction(method) or returns.startswith("Coroutine"):
        yield "use `await`"
    elif inspect.iscoroutinefunction(inspect.unwrap(method)):
        yield "use `await` or `async with` (see `Opening`)"
    elif returns.startswith(("AsyncIterator", "Attempts")):
        yield "use `async for`"
    elif returns in ("Closing", "Ending"):
        yield "`await` is optional"
    elif hasattr(getattr(ddb.aio, returns, None), "__aenter__"):
        yield "don't await this call; use `async with` for a block"
    for name, annotation in method.__annotations__.items():
        if "StopEvent" in annotation:
            yield f"`{name}` can be an `asyncio.Event`"
        elif name != "return" and annotation != entry.thing.__annotations__[name]:
            yield f"`{name}` is a `{annotation}`"


# ------------------------------------------------------------------ writing the pages


def listed(page: str, names: str) -> Iterator[Entry]:
    for name in names.split():
        resolve_name(f"ddb.{name}")  # fails if the name is misspelled
        parent, _, last = f"ddb.{name}".rpartition(".")
        yield Entry(page, resolve_name(parent), last)


def wrapped(paragraph: str) -> str:
    """Fill the lines. Never break inside code, or before a word that Markdown could take for a list or a heading."""
    text = re.sub(r"`[^`]+`| (?=[-+*>#=]|\d+[.)])", lambda code: code[0].replace(" ", "\0"), paragraph)
    return textwrap.fill(text, TEXT_WIDTH, break_long_words=False, break_on_hyphens=False).replace("\0", " ")


class Reference:
    """The entries of all `pages`, which maps each file's name to its text."""

    def __init__(self, pages: dict[str, str]) -> None:
        self.pages = pages
        entries = [one for page in pages for _, names in BLOCK.findall(pages[page]) for one in listed(page, names)]
        self.targets = {one.title: one for one in entries}
        self.targets |= {one.name: one for one in entries if inspect.ismodule(one.parent)}
        self.nested: dict[type, list[Entry]] = {one.thing: [] for one in entries if inspect.isclass(one.thing)}
        for entry in entries:
            if inspect.isclass(entry.thing):
                self._place_members(entry.page, entry.thing)

    def _place_members(self, page: str, cls: type) -> None:
        """Nest each documented member under `cls`, unless a page lists it or a related class already shows it."""
        bases = self.nested.keys() & cls.__mro__
        shown = [one for other in self.nested if bases & {*other.__mro__} for one in self.nested[other]]
        for name in sorted(members(cls).keys() - IMPLIED, key=lambda name: (name.startswith("_"), name)):
            entry = Entry(page, cls, name)
            if entry.title not in self.targets and definition(entry)[1]:
                same = [one for one in shown if one.name == name and definition(one) == definition(entry)]
                self.targets[entry.title] = same[0] if same else entry
                if not same:
                    self.nested[cls].append(entry)
        self.nested[cls].sort(key=lambda one: not callable(one.thing))

    def page(self, page: str) -> str:
        """The text of `page` with current entries, whose headings are one level below their section's."""
        text = self.pages[page]
        if not len(BLOCK.findall(text)) == text.count("<!-- api") == text.count("<!-- end"):
            sys.exit(f"{page}: each <!-- api: … --> needs one <!-- end -->, on a line of its own.")

        def fill(block: re.Match[str]) -> str:
            level = re.findall(r"^(#+) ", BLOCK.sub("", text[: block.start()]), re.MULTILINE)[-1] + "#"
            parts = [part for entry in listed(page, block[2]) for part in self._entry(entry, level)]
            return "\n\n".join([block[1].rstrip(), *parts, ""])

        return BLOCK.sub(fill, text)

    def _entry(self, entry: Entry, level: str) -> Iterator[str]:
        code, docstring = definition(entry)
        code = public(code).replace("'", '"')
        yield f"{level} `{entry.title}`"
        if ":" in code or "(" in code or "=" in code:
            yield f"```py\n{code}\n```"  # the tests would run a `python` block
        for paragraph in re.findall(r"(?: {4}.*\n*)+|(?:.+\n?)+", docstring):
            if paragraph.startswith((">>>", "    ")):
                example = textwrap.dedent(paragraph).strip()
                yield f"```{'pycon' if example.startswith('>>>') else 'py'}\n{example}\n```"
            else:
                yield self.prose(entry, re.sub(r"::$", ":", paragraph))
        # A code block can't contain links.
        types = dict.fromkeys(name for name in re.findall(r"\b[A-Z]\w+", code) if name in self.targets)
        notes = {
            "Types": ", ".join(f"`{name}`" for name in types if name != entry.name and f"`{name}`" not in docstring),
            "With asyncio": "; ".join(with_asyncio(entry)),
            **(self._relatives(entry.thing) if inspect.isclass(entry.thing) else {}),
        }
        yield from (self.prose(entry, f"**{label}:** {note}.") for label, note in notes.items() if note)
        if inspect.isclass(entry.thing):
            for member in self.nested[entry.thing]:
                yield from self._entry(member, level + "#")

    def _relatives(self, cls: type) -> dict[str, str]:
        """The bases of an exception, or all members of another class, wherever their entries are."""
        if issubclass(cls, BaseException):
            return {"Subclass of": ", ".join(f"`{base.__name__}`" for base in cls.__bases__)}
        names = [name for name in sorted(members(cls)) if f"{cls.__name__}.{name}" in self.targets and name[0] != "_"]
        return {
            "Methods": ", ".join(f"`{name}`" for name in names if callable(members(cls)[name])),
            "Attributes": ", ".join(f"`{name}`" for name in names if not callable(members(cls)[name])),
        }

    def prose(self, entry: Entry, paragraph: str) -> str:
        """Link the pages and names in a paragraph of `entry`, but not a parameter such as `lease` to a method."""
        scope = entry.thing if inspect.isclass(entry.thing) else entry.parent
        parameters = inspect.signature(entry.thing).parameters if inspect.isfunction(entry.thing) else ()

        def convert(found: re.Match[str]) -> str:
            if found["page"]:
                return f"[{found['page']}]({found['page']})"
            if not found["code"]:
                return f"\\{found[0]}"  # it could start a formula or an HTML tag
            name = public(found["code"])
            target = self.targets.get(f"{scope.__name__}.{name}") or self.targets.get(name)
            if not target or target == entry or name in parameters:
                return f"`{name}`"
            page = "" if target.page == entry.page else target.page
            return f"[`{name}`]({page}#{target.title.lower().replace('.', '')})"

        items = (" ".join(item.split()) for item in re.split(r"\n(?=- )", paragraph))
        pattern = r"(`+)(?P<code>.+?)\1|\bdocs/(?P<page>[\w/-]+\.md(?:#[\w-]+)?)|[$<]"
        return "\n".join(wrapped(re.sub(pattern, convert, item)) for item in items)
