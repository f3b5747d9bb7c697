"""A story as a page: one row for each step, with its messages as arrows and the logs beside them."""

from collections.abc import Iterator
from html import escape
from itertools import groupby
from pathlib import Path

from course.checker.logs import Log
from course.checker.processes import NAMES
from course.checker.raft_messages import is_install
from course.checker.scenario import Failure, Record, Scenario, rule_of
from course.checker.story import CLIENT, Exchange, Message, Step, show, show_log

LANES_FROM, LANES_TO = 8, 92  # from the left, in per cent of the column
STEPS_MAX = 60  # a longer story loses its middle
RUN_MAX = 5  # a longer run of equal terms is drawn as one box
LABEL_MAX = 60  # characters
COLOURS = 6  # diagram.css has as many

LEGEND = (
    "Time runs downwards. A solid arrow is a request, and a dashed one its reply. Each box of a log is an entry, and "
    "has its term. A node has called its filled boxes committed. The check knows the log of your node only from its "
    "messages and its status, so it draws ? for an entry whose term it has not seen."
)


def page(scenario: Scenario, record: Record, failure: Failure | None) -> str:
    """The HTML. It needs no other file."""
    steps = record.steps
    terms = sorted({term for step in steps for log in step.logs.values() for term in log.entries if term is not None})
    colours = {term: number % COLOURS for number, term in enumerate(terms)}
    marked = _last_effect(steps) if failure else None
    talkers = {name for step in steps if step.exchange for name in (step.exchange.sender, step.exchange.receiver)}
    names = [CLIENT, *sorted({*NAMES, *record.output, *talkers} - {CLIENT, "registry"})]
    lanes = {name: LANES_FROM + place * (LANES_TO - LANES_FROM) // (len(names) - 1) for place, name in enumerate(names)}
    rows = []
    for number, step in enumerate(steps, 1):
        if len(steps) <= STEPS_MAX or not 10 < number <= len(steps) - STEPS_MAX + 10:
            rows.append(_row(number, step, lanes, colours, is_marked=number == marked))
        elif number == 11:
            rows.append(f'<tr><td colspan="4">{len(steps) - STEPS_MAX} steps are left out.</td></tr>')
    rows.append(_row(None, Step("The logs at the end.", None, record.logs), lanes, colours, is_marked=False))
    verdict = failure.verdict() if failure else {"This rule holds:": rule_of(scenario)}
    heads = "".join(f'<span style="left:{left}%">{name}</span>' for name, left in lanes.items())
    return f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>{scenario.__name__}</title>
<style>{Path(__file__).with_suffix(".css").read_text(encoding="utf-8")}</style>
<h1>{escape(rule_of(scenario))}</h1>
<p>{LEGEND}</p>
<table>
<thead><tr><th></th><th class="names">{heads}</th><th>logs after the step</th><th>story</th></tr></thead>
<tbody>{"".join(rows)}</tbody>
</table>
<section class="{"failed" if failure else "passed"}">
{"".join(f"<h2>{title}</h2><pre>{escape(text)}</pre>" for title, text in verdict.items())}
</section>
</html>
"""


def _last_effect(steps: list[Step]) -> int:
    """The number of the last step that can have changed anything. A message that was lost can't."""
    numbers = [number for number, step in enumerate(steps, 1) if not (step.exchange and step.exchange.is_lost)]
    return max(numbers, default=0)


def _row(number: int | None, step: Step, lanes: dict[str, int], colours: dict[int, int], is_marked: bool) -> str:
    lines = "".join(f'<i style="left:{left}%"></i>' for left in lanes.values())
    arrows = "".join(_arrows(step.exchange, lanes)) if step.exchange else ""
    logs = "".join(_log(name, step.logs[name], colours) for name in lanes if name in step.logs)
    mark = "<strong>Here the check finds the mistake.</strong>" if is_marked else ""
    return (
        f'<tr class="{"marked" if is_marked else ""}"><td>{number or ""}</td><td class="lanes">{lines}{arrows}</td>'
        f'<td>{logs}</td><td class="story">{escape(step.text)}{mark}</td></tr>\n'
    )


def _arrows(exchange: Exchange, lanes: dict[str, int]) -> Iterator[str]:
    if exchange.receiver not in lanes:  # the registry
        return
    sender, receiver = lanes[exchange.sender], lanes[exchange.receiver]
    if exchange.request is not None:
        yield _arrow(sender, receiver, _request_label(exchange.request), "request", "lost" if exchange.is_lost else "")
    if exchange.reply is not None:
        yield _arrow(receiver, sender, _reply_label(exchange.reply), "reply", "held back" if exchange.is_held else "")


def _arrow(start: int, end: int, label: str, kind: str, fate: str) -> str:
    """An arrow between two lanes. One with a `fate` ends on its way."""
    if fate:
        end, label = end + (8 if start > end else -8), f"{label} ({fate})"
    classes = f"arrow {kind} {'leftwards' if start > end else 'rightwards'} {'stopped' if fate else ''}"
    style = f"margin-left:{min(start, end)}%;width:{abs(start - end)}%"
    return f'<div class="{classes}" style="{style}">{escape(label)}</div>'


def _request_label(request: Message) -> str:
    if request.get("op") == "vote":
        return f"vote? term {request.get('term')}"
    if is_install(request):
        return f"snapshot up to {request['snapshot']['base']}, term {request['term']}"
    if request.get("op") == "append" and "term" in request:
        terms = [entry["term"] for entry in request["entries"]]
        return (
            f"{f'append {show_log(terms)}' if terms else 'heartbeat'} after {request['start']}, term {request['term']}"
        )
    words = [str(request.get("op")), *(show(request[field]) for field in ("key", "value", "name") if field in request)]
    return _shortened(" ".join(words))


def _reply_label(reply: Message) -> str:
    if not reply.get("ok"):
        return _shortened(str(reply.get("error")))
    if "granted" in reply or "matches" in reply:
        return f"{'yes' if reply.get('granted', reply.get('matches')) else 'no'}, term {reply.get('term')}"
    return _shortened(show(reply["value"]) if "value" in reply else "ok")


def _shortened(text: str) -> str:
    return text if len(text) <= LABEL_MAX else f"{text[:LABEL_MAX]}…"


def _log(name: str, log: Log, colours: dict[int, int]) -> str:
    boxes = [f"<b>snapshot of {log.base}</b>"] if log.base else []
    entries = enumerate(log.entries[log.base :], log.base)
    for (term, is_committed), run in groupby((term, index < log.committed) for index, term in entries):
        count, label = len(list(run)), "?" if term is None else str(term)
        classes = f"{f'colour{colours[term]}' if term in colours else ''} {'committed' if is_committed else ''}"
        labels = [label] * count if count <= RUN_MAX else [f"{count}×{label}"]
        boxes += [f'<b class="{classes}">{text}</b>' for text in labels]
    if log.members:
        boxes.append(f"<br><small>its members: {escape(' '.join(log.members))}</small>")
    in_term = "" if log.term is None else f"term {log.term}"
    return f'<div class="log"><span>{name} <small>{in_term}</small></span>{"".join(boxes)}</div>'
