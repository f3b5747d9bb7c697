"""Fills in the Python reference from the signatures and docstrings. Run it with `python3 bin/reference.py`.

A page lists names in `<!-- api: Client.get Item -->`, and their entries replace everything up to `<!-- end -->`.
Functions and classes get a heading, whereas attributes, operators and errors get a row in a table. Docstrings are
already Markdown, so they need only links, and fences around their examples.
"""

from __future__ import annotations

import inspect
import itertools
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator
from pkgutil import resolve_name
from typing import Any, NamedTuple

import ddb.aio
from bin.python_definitions import definition, members, public

BLOCK = re.compile(r"^(<!-- api:([^>]*)-->\n)(?:(?!<!--).*\n)*(?=<!-- end -->$)", re.MULTILINE)
PARAGRAPH = re.compile(r"(?: {4}.*\n*)+|(?:.+\n?)+")
TEXT_WIDTH = 120

IMPLIED = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__await__", "__aiter__", "__next__", "__bool__"}
"""The description of a class covers these."""

OPERATORS = {
    "__bool__": "bool({})",
    "__contains__": "key in {}",
    "__delitem__": "del {}[key]",
    "__getitem__": "{}[key]",
    "__iter__": "iter({})",
    "__len__": "len({})",
    "__setitem__": "{}[key] = value",
}

VARIABLES = {"Client": "db", "Attempt": "tx", "ScanResult": "page", "HistoryPage": "page"}
"""The variable in each class's table of operators. The default is the class's name in lowercase."""


class Entry(NamedTuple):
    """The attribute `name` of the module or class `parent`, as documented on `page` under the heading `section`."""

    page: str
    parent: Any
    name: str
    section: str = ""

    @property
    def title(self) -> str:
        return f"{self.parent.__name__}.{self.name}"

    @property
    def thing(self) -> Any:
        return getattr(self.parent, self.name, None)

    @property
    def definition(self) -> tuple[str, str]:
        code, docstring = definition(self.parent, self.name)
        return public(code).replace("'", '"'), docstring

    @property
    def table(self) -> str:
        """The title of the table in which the entry has a row, or "" if it has its own heading."""
        if self.name in OPERATORS:
            return "operator"
        if inspect.isclass(self.thing):
            return "error" if issubclass(self.thing, ddb.DdbError) and self.thing is not ddb.DdbError else ""
        if inspect.isfunction(self.thing):
            return ""
        return "attribute" if inspect.isclass(self.parent) else "name"

    @property
    def anchor(self) -> str:
        return re.sub(r"[^\w -]", "", (self.section if self.table else self.title).lower()).replace(" ", "-")


def heading_above(block: re.Match[str]) -> tuple[str, str]:
    """The level and text of the last heading before `block` that isn't generated."""
    return re.findall(r"^(#+) (.*)", BLOCK.sub("", block.string[: block.start()]), re.MULTILINE)[-1]


def listed(page: str, block: re.Match[str]) -> Iterator[Entry]:
    """The entries that `block` names. A row belongs to the heading above it, which may be the preceding entry's."""
    section = heading_above(block)[1]
    for name in block[2].split():
        resolve_name(f"ddb.{name}")  # fails if the name is misspelled
        parent, _, last = f"ddb.{name}".rpartition(".")
        entry = Entry(page, resolve_name(parent), last, section)
        section = section if entry.table else entry.title
        yield entry


def wrapped(paragraph: str) -> str:
    """Fill the lines. Never break inside code, or before a word that Markdown could take for a list or a heading."""
    text = re.sub(r"`[^`]+`| (?=[-+*>#=]|\d+[.)])", lambda code: code[0].replace(" ", "\0"), paragraph)
    return textwrap.fill(text, TEXT_WIDTH, break_long_words=False, break_on_hyphens=False).replace("\0", " ")


def table(rows: Iterable[Iterable[str]]) -> str:
    """A table of two columns, whose first row is its head."""
    head, *body = ("| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in row) + " |" for row in rows)
    return "\n".join([head, "|---|---|", *body])


class Reference:
    """The entries of all `pages`, which maps each file's name to its text."""

    def __init__(self, pages: dict[str, str]) -> None:
        self.pages = pages
        entries = [one for page in pages for block in BLOCK.finditer(pages[page]) for one in listed(page, block)]
        self.targets = {one.title: one for one in entries}
        self.targets |= {one.name: one for one in entries if inspect.ismodule(one.parent)}
        self.nested: dict[type, list[Entry]] = {}
        for entry in entries:
            if inspect.isclass(entry.thing) and not entry.table:
                self._place_members(entry)

    def _place_members(self, home: Entry) -> None:
        """Nest each documented member under its class, unless a page lists it or a class that it extends shows it."""
        cls = home.thing
        extended = [other for other in self.nested if members(other).keys() <= members(cls).keys()]
        shown = [one for other in extended for one in self.nested[other]]
        self.nested[cls] = []
        for name in sorted(members(cls).keys() - IMPLIED):
            entry = Entry(home.page, cls, name, home.title)
            if entry.title not in self.targets and entry.definition[1]:
                same = [one for one in shown if one.name == name and one.definition == entry.definition]
                self.targets[entry.title] = same[0] if same else entry
                if not same:
                    self.nested[cls].append(entry)
        self.nested[cls].sort(key=lambda one: (not one.table, one.table))

    def page(self, page: str) -> str:
        """The text of `page` with current entries, whose headings are one level below their section's."""
        text = self.pages[page]
        if not len(BLOCK.findall(text)) == text.count("<!-- api") == text.count("<!-- end"):
            sys.exit(f"{page}: each <!-- api: … --> needs one <!-- end -->, on a line of its own.")

        def fill(block: re.Match[str]) -> str:
            parts = self._entries(listed(page, block), heading_above(block)[0] + "#")
            return "\n\n".join([block[1].rstrip(), *parts, ""])

        return BLOCK.sub(fill, text)

    def _entries(self, entries: Iterable[Entry], level: str) -> Iterator[str]:
        for title, group in itertools.groupby(entries, lambda one: one.table):
            if title:
                yield table([(title, "meaning"), *map(self._row, group)])
            else:
                yield from (part for entry in group for part in self._section(entry, level))

    def _row(self, entry: Entry) -> tuple[str, str]:
        code, docstring = entry.definition
        if entry.table == "operator":
            code = OPERATORS[entry.name].format(VARIABLES.get(entry.parent.__name__, entry.parent.__name__.lower()))
        elif entry.table == "error":
            bases = ", ".join(base.__name__ for base in entry.thing.__bases__ if base is not ddb.DdbError)
            code = f"{entry.name}({bases})" if bases else entry.name
        code = re.sub(r"ClassVar\[(.*)\]", r"\1", code)
        text = " ".join(one for one in PARAGRAPH.findall(docstring) if not one.startswith(">>>"))
        if entry.table != "error" and (types := self._types(entry, code)):
            text += f" See {types}."
        return f"`{code}`", self.prose(entry, text)

    def _section(self, entry: Entry, level: str) -> Iterator[str]:
        code, docstring = entry.definition
        yield f"{level} `{entry.title}`"
        code = code.removeprefix("def ").removesuffix(" -> None")
        if code not in ("", f"{entry.name}()"):
            yield f"```py\n{code}\n```"  # the tests would run a `python` block
        paragraphs = PARAGRAPH.findall(docstring)
        if len(paragraphs) == 2 and paragraphs[1].startswith(">>>"):
            del paragraphs[1]  # an entry of one paragraph is simple enough, and `help` still shows its example
        for paragraph in paragraphs:
            if paragraph.startswith((">>>", "    ")):
                example = textwrap.dedent(paragraph).strip()
                yield f"```{'pycon' if example.startswith('>>>') else 'py'}\n{example}\n```"
            else:
                yield self.prose(entry, re.sub(r"::$", ":", paragraph))
        if types := self._types(entry, code):
            yield self.prose(entry, f"**Types:** {types}.")
        if inspect.isclass(entry.thing):
            if elsewhere := self._members_elsewhere(entry.thing):
                yield self.prose(entry, f"**Also has:** {elsewhere}.")
            yield from self._entries(self.nested[entry.thing], level + "#")

    def _types(self, entry: Entry, code: str) -> str:
        """The types in `code` that the entry and its class don't already mention. A code block can't contain links."""
        said = entry.definition[1] + (inspect.getdoc(entry.parent) or "" if inspect.isclass(entry.parent) else "")
        names = dict.fromkeys(name for name in re.findall(r"(?<!threading\.)\b[A-Z]\w+", code) if name in self.targets)
        own = (entry.name, entry.parent.__name__)
        return ", ".join(f"`{name}`" for name in names if name not in own and f"`{name}`" not in said)

    def _members_elsewhere(self, cls: type) -> str:
        """The members of `cls` whose entries aren't nested under it: those of a class that it extends, or its own."""
        found = (self.targets.get(f"{cls.__name__}.{name}") for name in sorted(members(cls)) if name[0] != "_")
        entries = [one for one in found if one and one not in self.nested[cls]]
        if extended := [other for other in self.nested if other is not cls and other in {e.parent for e in entries}]:
            return f"all members of `{extended[-1].__name__}`"
        return ", ".join(f"`{one.name}`" for one in entries)

    def prose(self, entry: Entry, paragraph: str) -> str:
        """Link the pages and names in a paragraph of `entry`, but not a parameter such as `lease` to a method."""
        scope = entry.thing if inspect.isclass(entry.thing) else entry.parent
        parameters = inspect.signature(entry.thing).parameters if inspect.isfunction(entry.thing) else ()

        def convert(found: re.Match[str]) -> str:
            if found["page"]:
                return f"[{found['page'].partition('#')[0]}]({found['page']})"
            if not found["code"]:
                return f"\\{found[0]}"  # it could start a formula or an HTML tag
            name = public(found["code"])
            target = self.targets.get(f"{scope.__name__}.{name}") or self.targets.get(name)
            here = target and (target.page, target.anchor) == (entry.page, entry.anchor)
            if not target or here or name in parameters:
                return f"`{name}`"
            page = "" if target.page == entry.page else target.page
            return f"[`{name}`]({page}#{target.anchor})"

        items = (" ".join(item.split()) for item in re.split(r"\n(?=- )", paragraph))
        pattern = r"(`+)(?P<code>.+?)\1|\bdocs/(?P<page>[\w/-]+\.md(?:#[\w-]+)?)|[$<]"
        return "\n".join(wrapped(re.sub(pattern, convert, item)) for item in items)
