"""Writes the text of every section and every entry of the Python reference for static/search.js.

Sphinx's index records only which words occur on a page. It can't tell "at-least-once" from a page that happens to
contain "least" and "once", and it shows no excerpts when the site is opened from disk.
"""

import json
from collections.abc import Iterator

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx


def text_of(node: nodes.Node) -> str:
    """The visible text of `node`, without headings and without the parts that are indexed separately."""
    if isinstance(node, nodes.section | addnodes.desc | nodes.title | nodes.raw | nodes.Invisible):
        return ""
    if isinstance(node, nodes.TextElement):
        return " ".join(node.astext().split())
    return (" · " if isinstance(node, nodes.row) else "\n").join(filter(None, map(text_of, node.children)))


def parts_of(tree: nodes.document) -> Iterator[tuple[str, str, list[nodes.Node]]]:
    """The anchor, heading and content of each section and each entry of the Python reference."""
    for section in tree.findall(nodes.section):
        yield section["ids"][0], section[0].astext(), section.children
    for signature in tree.findall(addnodes.desc_signature):
        if signature["ids"]:  # only the first of several overloads has an anchor
            yield signature["ids"][0], signature["fullname"], [signature.parent[-1], signature]


def write_index(app: Sphinx, error: Exception | None) -> None:
    """Replace Sphinx's index. It has to be a script, because a page opened from disk can't fetch JSON."""
    if error:
        return
    sections = [
        {
            "page": app.builder.get_target_uri(name),
            "title": app.env.titles[name].astext(),
            "anchor": anchor,
            "heading": heading,
            "text": "\n".join(map(text_of, content)).strip(),
        }
        for name in sorted(app.env.found_docs)
        for anchor, heading, content in parts_of(app.env.get_doctree(name))
    ]
    (app.outdir / "searchindex.js").write_text(f"const SECTIONS = {json.dumps(sections)};\n", encoding="utf-8")


def setup(app: Sphinx) -> None:
    app.connect("build-finished", write_index)
