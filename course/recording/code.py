"""The statements of the program: as the page shows them, and under names that outlast an edit."""

import re
from collections import Counter
from functools import cache

from course.recording.events import Json
from course.simulation.program import program

BRANCH = re.compile(r"\s*(else|except|finally|case)\b")


def excerpt(path: str, function: str, line: int, last_line: int) -> Json:
    """Some lines, and the `else` or the like that they stand under. That is no statement, so it never runs."""
    lines = program.lines[path]
    shown: Json = {"function": function, "line": line, "source": "\n".join(lines[line - 1 : last_line]).rstrip()}
    for number in range(line - 1, 0, -1):
        text = lines[number - 1]
        if text.partition("#")[0].strip() and _indent(text) < _indent(lines[line - 1]):
            if BRANCH.match(text):
                shown["branch"] = {"function": function, "line": number, "source": text}
            break
    return shown


def _indent(line: str) -> int:
    return len(line) - len(line.lstrip())


@cache
def spots() -> dict[str, str]:
    """By the place of each statement: a name that stays the same when other lines are edited."""
    seen: Counter[str] = Counter()
    names = {}
    for statement in program.statements:
        name = f"{statement.function}: {statement.text}"
        seen[name] += 1
        names[statement.place] = f"{name} #{seen[name]}"
    return names


def place_of(spot: str) -> str | None:
    """The place of a statement, if the program still has it."""
    return next((place for place, name in spots().items() if name == spot), None)


def new_places(old_spots: dict[str, str]) -> dict[str, str]:
    """By the places before an edit: those of today. A statement that is gone passes to the one in its stead."""
    places, indexes = list(spots()), {spot: index for index, spot in enumerate(spots().values())}
    moved, last_kept = {}, -1
    for place, spot in old_spots.items():
        last_kept = indexes.get(spot, last_kept)
        if (index := last_kept + (spot not in indexes)) < len(places):
            moved[place] = places[index]
    return moved
