"""Derives the sidebar, and with it the previous and next links, from the indexes of the manual and the course."""

import posixpath
from collections.abc import Iterable, Iterator

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode
from sphinx.application import Sphinx

MANUAL = "docs/README"
COURSE = "docs/course/README"


def blocks(app: Sphinx, index: str) -> list[SyntaxTreeNode]:
    """The headings, paragraphs and tables of an index."""
    text = app.env.doc2path(index).read_text(encoding="utf-8")
    return SyntaxTreeNode(MarkdownIt().enable("table").parse(text)).children


def linked(index: str, parts: Iterable[SyntaxTreeNode], *, sections: bool = True) -> Iterator[str]:
    """The names of the pages that these parts of an index link to. Links to a heading count only with `sections`."""
    for part in parts:
        for node in part.walk():
            if node.type == "link" and (sections or "#" not in str(node.attrs["href"])):
                path = posixpath.splitext(str(node.attrs["href"]).partition("#")[0])[0]
                yield posixpath.normpath(posixpath.join(posixpath.dirname(index), path))


def manual(app: Sphinx) -> dict[str, list[str]]:
    """Each heading of the manual's index, with the pages in the tables under it. A page appears only once."""
    groups, heading = {"": [MANUAL]}, ""
    unlisted = app.env.found_docs - {MANUAL, app.config.root_doc}
    for block in blocks(app, MANUAL):
        if block.type == "heading":
            heading = block.children[0].content
        elif block.type == "table":
            for page in linked(MANUAL, [block], sections=False):
                if page in unlisted:
                    unlisted.remove(page)
                    groups.setdefault(heading, []).append(page)
    return groups


def course(app: Sphinx) -> list[str]:
    """The chapters in the first column of the longest table, then the pages linked below it, then all the others."""
    parts = blocks(app, COURSE)
    table = max((part for part in parts if part.type == "table"), key=lambda part: len(part.children[-1].children))
    chapters = [row.children[0] for row in table.children[-1].children]
    pages = {page for page in app.env.found_docs if page.startswith("docs/course/")}.difference(*manual(app).values())
    order = [*linked(COURSE, [*chapters, *parts[parts.index(table) + 1 :], *parts]), *sorted(pages)]
    return [page for page in dict.fromkeys(order) if page in pages]


def toctree(pages: list[str], caption: str = "") -> str:
    """The directive that adds `pages` to the sidebar."""
    options = [":hidden:", f":caption: {caption!r}"] if caption else [":hidden:"]
    return "\n".join(["\n\n```{toctree}", *options, "", *(f"/{page}" for page in pages), "```\n"])


def add_toctrees(app: Sphinx, name: str, source: list[str]) -> None:
    """Append the directives as Sphinx reads a page, so that the files themselves stay plain Markdown."""
    if name == app.config.root_doc:
        source[0] += "".join(toctree(pages, heading) for heading, pages in manual(app).items())
    elif name == COURSE:
        source[0] += toctree(course(app))


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_toctrees)
