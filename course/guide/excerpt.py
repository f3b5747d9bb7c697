"""Picks the part of a failure's story that fits on the first screen.

The exchange that the verdict talks about always appears, with its request and reply as the program saw them.
The latest steps fill the remaining rows.
"""

import re
from collections.abc import Sequence

from course.checker.story import CLIENT, Exchange, Step, show
from course.guide.terminal import wrap

STEPS_MAX = 6
NEXT_FIELD = re.compile(r',(?="\w+":)')
NODE = re.compile(r"\bn\d\b")


def excerpt(steps: Sequence[Step], problem: str, width: int, rows: int) -> str:
    """The steps that led to `problem`, in at most `rows` rows unless the essential ones need more."""
    if not steps:
        return ""
    key, last = key_step(steps, problem), len(steps) - 1
    title = "This happened:"
    if key == last > 0 and steps[key].exchange and not _messages(steps[key], unless_in=problem):
        title, key, last = "Before that:", last - 1, last - 1  # the verdict quotes the whole exchange

    def tell(chosen: set[int]) -> str:
        lines = [title]
        for number in sorted(chosen):
            follows_a_gap = number > min(chosen) and number - 1 not in chosen
            lines.append(f"- {'Later: ' * follows_a_gap}{_in_one_line(steps[number].text)}")
            if number == key:
                lines += _messages(steps[key], unless_in=steps[key].text + problem)
        return "\n".join(lines)

    chosen = {key, last}
    for number in range(last, -1, -1):
        more = chosen | {number}
        if len(more) > STEPS_MAX or len(wrap(tell(more), width)) > rows:
            break
        chosen = more
    if 0 not in chosen and last == len(steps) - 1:
        title = "This happened last:"
    return tell(chosen)


def key_step(steps: Sequence[Step], problem: str) -> int:
    """The index of the latest exchange that has the subject and the nodes of `problem`, or else of the last step."""
    diagnosis = problem.partition("\n")[0]
    nodes = set(NODE.findall(diagnosis))

    def relevance(number: int) -> tuple[bool, bool, bool, int]:
        if not (exchange := steps[number].exchange):
            return False, False, False, number
        has_nodes = nodes <= {exchange.sender, exchange.receiver} or len(nodes) > 2
        return True, bool(re.search(_subject(exchange), diagnosis)), has_nodes, number

    return max(range(len(steps)), key=relevance)


def _subject(exchange: Exchange) -> str:
    """A pattern for the words in which a verdict speaks of this kind of exchange."""
    op = (exchange.request or {}).get("op")
    if op in ("install", "snapshot"):
        return r"snapshot|the state was"
    if exchange.sender == CLIENT:
        return r"^The reply|^sent to|client|returned|acknowledged (a|the) write|request should have completed"
    if op == "vote" or "granted" in (exchange.reply or {}):
        return r"\bvot(e|ed|ing)\b|replied with"
    return r"`append`|heartbeat|replied with"


def _messages(step: Step, unless_in: str) -> list[str]:
    """A line each for the step's request and reply. Spaces between their fields let the screen wrap them."""
    messages = {"request:": step.exchange.request, "reply:": step.exchange.reply} if step.exchange else {}
    texts = {label: show(message) for label, message in messages.items() if message}
    return [f"  {label:10}{NEXT_FIELD.sub(', ', text)}" for label, text in texts.items() if text not in unless_in]


def _in_one_line(text: str) -> str:
    """A step has its reply on a line of its own. An arrow separates the two if they are JSON."""
    return re.sub(r"\n(?! )", " ", text.replace("}\n", "} → "))  # indented lines quote code, so they stay apart
