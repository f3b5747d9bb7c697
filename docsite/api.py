"""Adjusts autodoc's entries so that they show only the public API, and link only to the right targets."""

import inspect
import re
from dataclasses import is_dataclass
from typing import Any, get_overloads

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util.inspect import stringify_signature

CONSTRUCTORS = {"ddb.IncrResult", "ddb.testing.Cluster"}
"""The classes whose constructors are shown, besides dataclasses, whose signatures list their fields."""

INTERNAL_TYPES = {
    r"\bHasId\b": "Lease",
    r"\bStopEvent\b": "threading.Event",
    r"\b(Closing|Ending)\b": "None",
    r"\brequests\.Operations\b": "Mapping | Sequence[Mapping]",
    r"\bKind\b": "Literal['put', 'delete']",
    r" \| Credentials\b": "",
    r": Unpack\[Tuning\]": "",  # the docstrings list these keywords
}
"""Types that users can't import, and what to show instead."""


def public_signature(app: Sphinx, kind: str, name: str, thing: Any, options: Any, *found: str) -> list[str] | None:
    """Show annotations as written, because autodoc expands our aliases and garbles `ParamSpec`."""
    if not found[0]:
        return None
    if inspect.isclass(thing) and not is_dataclass(thing) and name not in CONSTRUCTORS:
        return ["", ""]
    parameters = [one for one in inspect.signature(thing).parameters.values() if one.name != "self"]
    parts = [
        stringify_signature(inspect.Signature(parameters)).replace("= Ellipsis", "= ..."),
        " | ".join(one.__annotations__.get("return", "") for one in get_overloads(thing) or [thing]),
    ]
    for internal, public in INTERNAL_TYPES.items():
        parts = [re.sub(internal, public, part) for part in parts]
    return parts


def edit_docstring(app: Sphinx, kind: str, name: str, thing: Any, options: Any, lines: list[str]) -> None:
    """Link to manual pages and to an exception's bases, but not from a parameter such as `lease` to a method."""
    lines[:] = [re.sub(r"(?<!\S)(docs/[\w-]+)\.md\b", r":doc:`/\1`", line) for line in lines]
    if kind == "exception":
        lines += ["", "Bases: " + ", ".join(f"`{base.__name__}`" for base in thing.__bases__), ""]
    elif inspect.isfunction(thing):
        for parameter in inspect.signature(thing).parameters:
            lines[:] = [re.sub(rf"(?<![`:])`{parameter}`", r"`\g<0>`", line) for line in lines]


def skip_member(app: Sphinx, kind: str, *details: Any) -> bool | None:
    """List the attributes of exceptions only once, under their base class."""
    return True if kind == "exception" and app.env.current_document.autodoc_class != "DdbError" else None


def find_in_ddb(app: Sphinx, env: BuildEnvironment, link: pending_xref, text: nodes.Element) -> nodes.reference | None:
    """Resolve a name from another public module, such as `NoLeader` in a docstring of `ddb.testing`."""
    for module in ("ddb", "ddb.client", "ddb.errors"):
        target = f"{module}.{link['reftarget']}"
        if found := env.domains.python_domain.resolve_xref(env, link["refdoc"], app.builder, "obj", target, link, text):
            return found
    return None


def setup(app: Sphinx) -> None:
    app.setup_extension("sphinx.ext.autodoc")
    app.connect("autodoc-process-signature", public_signature)
    app.connect("autodoc-process-docstring", edit_docstring)
    app.connect("autodoc-skip-member", skip_member)
    app.connect("missing-reference", find_in_ddb)
