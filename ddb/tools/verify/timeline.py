"""Draws a counterexample as text or HTML: a row for each client, and a bar for each operation.

The diagram shows the culprit (the first operation whose reply can't be explained), the operations that overlap or
contradict it, and the last ones before it. Linearizability depends only on the order of calls and returns. So the axis
shows that order, and is not to scale.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any, Final

from ddb.tools.verify.checker import Counterexample, Verdict
from ddb.tools.verify.history import Operation, Outcome, printable, reply_text, request_text
from ddb.tools.verify.search import returned_at
from ddb.util.plural import plural

OVERLAPPING_MAX: Final = 10
RELATED_MAX: Final = 4
PENDING_MAX: Final = 3
RECENT_MAX: Final = 5
CHANGES_MAX: Final = 2
LABEL_CHARACTERS_MAX: Final = 40
CHARACTER_PX: Final = 7.3
ROW_PX: Final = 30

_STYLE: Final = """
:root{color-scheme:light dark;--ink:#1d2430;--paper:#fcfcfa;--line:#c9ced6;--soft:#6b7483;
  --bar:#dbe7f6;--edge:#5b83b5;--bad:#fbdcd8;--badedge:#c0392b}
@media(prefers-color-scheme:dark){:root{--ink:#e4e8ee;--paper:#15181d;--line:#3a414c;--soft:#98a2b1;
  --bar:#22374f;--edge:#6d9bd3;--bad:#4d2320;--badedge:#ff7b6b}}
body{margin:2rem auto;padding:0 1rem;max-width:80rem;background:var(--paper);color:var(--ink);
  font:16px/1.5 system-ui,sans-serif}
h1{font-size:1.4rem}h2{font-size:1.1rem;margin-top:2rem}
.picture{overflow-x:auto;border:1px solid var(--line);border-radius:6px;padding:.5rem}
svg{display:block}svg text{font:12px ui-monospace,Menlo,Consolas,monospace;fill:var(--ink)}
.client{font-weight:bold}.row{stroke:var(--line)}
.bar{fill:var(--bar);stroke:var(--edge)}.unknown{fill:none;stroke:var(--edge);stroke-dasharray:4 3}
.culprit{fill:var(--bad);stroke:var(--badedge);stroke-width:2}
table{border-collapse:collapse;font-size:.9rem}
td,th{padding:.2rem .8rem;text-align:left;border-bottom:1px solid var(--line);vertical-align:top}
td.n{text-align:right;font-variant-numeric:tabular-nums}tr.culprit{background:var(--bad)}
code{font-family:ui-monospace,Menlo,Consolas,monospace;overflow-wrap:anywhere}.soft{color:var(--soft)}
"""


@dataclass(frozen=True, slots=True)
class Bar:
    """An operation from column `start` to column `end`. It is `open` if its outcome is unknown."""

    operation: Operation
    label: str
    start: int
    end: int
    open: bool
    culprit: bool


Rows = list[tuple[str, list[Bar]]]
"""The rows of the diagram. Each has a client's name, and bars from left to right that do not overlap."""


def shown(counterexample: Counterexample) -> list[Operation]:
    """Choose the operations for the diagram, in the order of their calls: the one whose reply can't be explained, and a
    few that overlap it, share a value or revision with it, or came just before it."""
    culprit = counterexample.culprit
    end = culprit.returned if culprit.returned is not None else culprit.called
    others = [operation for operation in counterexample.operations if operation is not culprit]
    overlapping = [o for o in others if o.called <= end and returned_at(o) >= culprit.called]
    answered = [o for o in overlapping if o.outcome is Outcome.DONE]
    pending = [o for o in overlapping if o.outcome is not Outcome.DONE]
    marks = _marks(culprit.reply or {})
    related = [o for o in others if marks & (_marks(o.request) | _marks(o.reply or {})) and _keys(o) & _keys(culprit)]
    writers = [o for o in related if o.request.get("op") != "get"]
    explained = counterexample.explained
    changes = [o for o in explained if o.request.get("op") != "get"]
    chosen = [culprit, *answered[-OVERLAPPING_MAX:], *pending[-PENDING_MAX:], *writers[:1], *related[-RELATED_MAX:]]
    chosen += [*explained[-RECENT_MAX:], *changes[-CHANGES_MAX:]]
    unique = {id(operation): operation for operation in chosen}
    return sorted(unique.values(), key=lambda operation: (operation.called, operation.client))


def _marks(fields: Mapping[str, Any]) -> set[tuple[str, str]]:
    """The value and the revision in a request or a reply. Two operations that share one are probably related."""
    return {(name, repr(fields[name])) for name in ("value", "rev") if fields.get(name) not in (None, 0)}


def _keys(operation: Operation) -> set[Any]:
    inner = [o for part in ("ops", "then", "else") for o in operation.request.get(part) or []]
    return {part.get("key") for part in (operation.request, *inner)}


def layout(operations: Sequence[Operation], culprit: Operation) -> Rows:
    """Arrange the operations as bars in rows. The bar of an operation with unknown outcome reaches to the right edge,
    so its client may need several rows."""
    labels = [_label(operation) for operation in operations]
    ends = [o.returned if o.returned is not None and o.outcome is Outcome.DONE else None for o in operations]
    moments = sorted({o.called for o in operations} | {end for end in ends if end is not None})
    columns: dict[float, int] = {}
    column = 0
    for moment in moments:
        for operation, label, end in zip(operations, labels, ends):
            if end == moment and operation.called < moment:
                column = max(column, columns[operation.called] + len(label) + 3)
        columns[moment] = column
        column += 2
    width = max([column, *(columns[o.called] + len(text) + 4 for o, text in zip(operations, labels))])
    rows: Rows = []
    for operation, label, end in sorted(
        zip(operations, labels, ends), key=lambda item: (item[0].client, item[0].called)
    ):
        start = columns[operation.called]
        stop = width if end is None else max(columns[end], start + len(label) + 3)
        bar = Bar(operation, label, start, stop, end is None, operation is culprit)
        row = next((bars for client, bars in rows if client == operation.client and bars[-1].end < start), None)
        if row is None:
            rows.append((operation.client, row := []))
        row.append(bar)
    return rows


def _label(operation: Operation) -> str:
    text = request_text(operation.request)
    if operation.outcome is Outcome.DONE:
        reply = reply_text(operation, revisions=False)
        text += "" if reply == "ok" else f" → {reply}"
    text = printable(text)
    return text if len(text) <= LABEL_CHARACTERS_MAX else text[: LABEL_CHARACTERS_MAX - 1] + "…"


# -------------------------------------------------------------------- text


def to_text(counterexample: Counterexample) -> str:
    """The explanation, a timeline and a list of the operations, for a terminal."""
    operations = shown(counterexample)
    rows = layout(operations, counterexample.culprit)
    clients = max(len(client) for client, _ in rows)
    lines = [printable(str(counterexample)), ""]
    for client, bars in rows:
        cells = [" "] * bars[-1].end
        for bar in bars:
            cells[bar.start : bar.end + 1] = _drawn(bar)
        mark = "  ◀ can't be explained" if any(bar.culprit for bar in bars) else ""
        lines.append(f"  {printable(client):<{clients}}  {''.join(cells).rstrip()}{mark}")
    lines += ["", *_table(operations, counterexample.culprit)]
    return "\n".join(lines) + "\n"


def _drawn(bar: Bar) -> str:
    left, line, right = ("╞", "═", "╡") if bar.culprit else ("├", "┄" if bar.open else "─", "▷" if bar.open else "┤")
    return f"{left}{f' {bar.label} ':{line}<{bar.end - bar.start - 1}}{right}"


def _table(operations: Iterable[Operation], culprit: Operation) -> list[str]:
    rows = [(_time(o.called), _time(o.returned), str(o), o is culprit) for o in operations]
    calls, returns = (max(len(row[n]) for row in rows) for n in (0, 1))  # type: ignore[arg-type]
    return [
        f"{'▶' if bad else ' '} {called:>{calls}} … {returned:<{returns}}  {text}"
        for called, returned, text, bad in rows
    ]


def _time(moment: float | None) -> str:
    return "?" if moment is None else f"{moment:.6f}".rstrip("0").rstrip(".")


# -------------------------------------------------------------------- HTML


def to_html(verdict: Verdict) -> str:
    """An HTML page that shows why a history is not linearizable, or which revisions contradict each other. It loads
    nothing from elsewhere."""
    counterexample = verdict.counterexample
    headline = "revisions contradict each other" if counterexample is None else "not linearizable"
    parts = [f"<h1>ddb verify: {headline}</h1>", f"<p>{_escaped(str(verdict))}</p>"]
    if counterexample is not None:
        operations = shown(counterexample)
        parts.append(f'<div class="picture">{_svg(layout(operations, counterexample.culprit))}</div>')
        parts.append(
            '<p class="soft">Each bar is an operation, from its call to its return. A dashed one has no known outcome. '
            "The diagram shows the order of events, not their duration.</p>"
        )
        parts.append("<h2>The operations shown</h2>")
        parts.append(_html_table(operations, counterexample.culprit))
        if counterexample.explained:
            last = counterexample.explained[-20:]
            parts.append("<h2>What can be explained</h2>")
            parts.append(
                f"<p>The last {plural(len(last), 'operation')} of an order that explains all earlier replies:</p>"
            )
            parts.append(_html_table(last, None))
    if verdict.contradictions:
        parts.append("<h2>Contradictions between revisions</h2><ul>")
        parts += [f"<li>{_escaped(str(contradiction))}</li>" for contradiction in verdict.contradictions[:20]]
        parts.append("</ul>")
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width,initial-scale=1">'
        f"<title>ddb verify</title><style>{_STYLE}</style></head>\n<body>\n" + "\n".join(parts) + "\n</body></html>\n"
    )


def _escaped(text: str) -> str:
    return escape(printable(text))


def _svg(rows: Rows) -> str:
    margin = (max(len(client) for client, _ in rows) + 2) * CHARACTER_PX
    width = margin + (max(bars[-1].end for _, bars in rows) + 3) * CHARACTER_PX
    height = len(rows) * ROW_PX + 10
    parts = [f'<svg role="img" width="{width:.0f}" height="{height}" viewBox="0 0 {width:.0f} {height}">']
    for number, (client, bars) in enumerate(rows):
        top = number * ROW_PX + 5
        middle = top + ROW_PX / 2
        parts.append(f'<line class="row" x1="{margin:.0f}" x2="{width:.0f}" y1="{middle}" y2="{middle}"/>')
        parts.append(f'<text class="client" x="2" y="{middle + 4}">{_escaped(client)}</text>')
        parts += [_svg_bar(bar, margin, top) for bar in bars]
    return "".join(parts) + "</svg>"


def _svg_bar(bar: Bar, margin: float, top: float) -> str:
    left, right = (margin + column * CHARACTER_PX for column in (bar.start, bar.end))
    kind = "culprit" if bar.culprit else "bar unknown" if bar.open else "bar"
    operation = bar.operation
    tooltip = f"{operation}\n{_time(operation.called)} … {_time(operation.returned)}"
    return (
        f"<g><title>{escape(tooltip)}</title>"
        f'<rect class="{kind}" x="{left:.1f}" y="{top + 3}" width="{right - left:.1f}" height="{ROW_PX - 6}" rx="4"/>'
        f'<text x="{left + 1.5 * CHARACTER_PX:.1f}" y="{top + ROW_PX / 2 + 4}">{escape(bar.label)}</text></g>'
    )


def _html_table(operations: Iterable[Operation], culprit: Operation | None) -> str:
    rows = ["<table><tr><th>client</th><th>call</th><th>return</th><th>asked</th><th>told</th></tr>"]
    for o in operations:
        rows.append(
            f"<tr{' class=culprit' if o is culprit else ''}><td>{_escaped(o.client)}</td>"
            f'<td class="n">{_time(o.called)}</td><td class="n">{_time(o.returned)}</td>'
            f"<td><code>{_escaped(request_text(o.request))}</code></td><td><code>{_escaped(reply_text(o))}</code></td></tr>"
        )
    return "".join(rows) + "</table>"
