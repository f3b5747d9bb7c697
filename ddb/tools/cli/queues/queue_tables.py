"""How `ddb queue` prints queues and items."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from ddb.tools.admin.queue_summary import STATES, Summary
from ddb.tools.cli.console import CELL_MAX, one_line, say
from ddb.tools.cli.formats import Sheet
from ddb.util.age import ABSENT, Age

_COLUMNS: Final = ("number", "state", "priority", "attempts", "age", "due", "worker", "value", "error")
_COLOUR: Final = r"\x1b\[[0-9;]*m"


def show_summaries(summaries: Sequence[Summary], form: str | None) -> None:
    """Print a row for each queue, in the format `form`."""
    rows = [
        {"queue": one.name, **one.counts, **({"oldest": str(one.oldest)} if one.oldest != ABSENT else {})}
        for one in summaries
    ]
    Sheet(form or "table", ("queue", *STATES, "oldest"), "queue").show(rows)


def show_items(items: Sequence[dict[str, Any]], form: str | None) -> None:
    """Print a row for each item. Without a `form`, long values are cut."""
    rows = [_cells(item) for item in items]
    if form is None:
        for row in rows:
            text = one_line(row["value"])
            row["value"] = text if len(text) <= CELL_MAX else f"{text[: CELL_MAX - 1]}…"
    Sheet(form or "table", _COLUMNS, "value").show(rows)


def show_whole(item: dict[str, Any]) -> None:
    """Print all of one item, with a line for each field."""
    cells = _cells(item)
    for name in filter(cells.__contains__, _COLUMNS):
        say(f"{name:<10}{one_line(cells[name])}")
    if item["traceback"]:
        for line in [
            "",
            "The last failed attempt ended like this:",
            *re.sub(_COLOUR, "", item["traceback"]).expandtabs().splitlines(),
        ]:
            say(line)


def _cells(item: dict[str, Any]) -> dict[str, Any]:
    cells = {name: cell for name, cell in item.items() if cell is not None or name == "value"}
    cells["age"] = str(Age(item["age_s"], item["age_is_exact"]))
    if "due_s" in cells:
        cells["due"] = f"in {Age(item['due_s'], True)}"
    return cells
