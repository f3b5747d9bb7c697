"""Writes the text of every section for static/search.js.

Sphinx's index records only which words occur on a page. It can't tell "at-least-once" from a page that happens to
contain "least" and "once", and it shows no excerpts when the site is opened from disk.
"""

import json
import re
from collections.abc import Iterator

from docutils import nodes
from sphinx.application import Sphinx


def text_of(node: nodes.Node) -> str:
    """The visible text of `node`, without headings and without the parts that are indexed separately."""
    if isinstance(node, nodes.section | nodes.title | nodes.raw | nodes.Invisible):
        return ""
    if isinstance(node, nodes.TextElement):
        return " ".join(node.astext().split())
    return (" · " if isinstance(node, nodes.row) else "\n").join(filter(None, map(text_of, node.children)))


def entries(page: str, section: nodes.section) -> Iterator[tuple[str, str]]:
    """The heading and text of `section`. In the Python reference, each attribute and error is also an entry."""
    heading = section[0].astext()
    yield heading, "\n".join(map(text_of, section.children)).strip()
    if page.startswith("docs/python"):
        for table in (child for child in section.children if isinstance(child, nodes.table)):
            head, *rows = table.findall(nodes.row)
            if text_of(head[0]) in ("attribute", "error"):
                owner = heading.rpartition(".")[2] if text_of(head[0]) == "attribute" else "ddb"
                for declaration, meaning in rows:
                    name = re.split("[ :(]", text_of(declaration))[0]
                    yield f"{owner}.{name}", text_of(meaning)


def write_index(app: Sphinx, error: Exception | None) -> None:
    """Replace Sphinx's index. It has to be a script, because a page opened from disk can't fetch JSON."""
    if error:
        return
    sections = [
        {
            "page": app.builder.get_target_uri(name),
            "title": app.env.titles[name].astext(),
            "anchor": section["ids"][0],
            "heading": heading,
            "text": text,
        }
        for name in sorted(app.env.found_docs)
        for section in app.env.get_doctree(name).findall(nodes.section)
        for heading, text in entries(name, section)
    ]
    (app.outdir / "searchindex.js").write_text(f"const SECTIONS = {json.dumps(sections)};\n", encoding="utf-8")


def setup(app: Sphinx) -> None:
    app.connect("build-finished", write_index)
