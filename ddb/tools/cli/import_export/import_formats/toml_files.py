"""TOML files. Each top-level name becomes a key, and a table becomes an object. JSON has no dates, so they are stored
as strings."""

from __future__ import annotations

import datetime
import re
import tomllib
from typing import Any

from ddb.tools.cli.import_export.import_formats.documents import Document, Entry, Refused, exact_float, listed


def read(text: str) -> Document:
    """Parse a TOML file. Raises Refused if it is invalid, or has a number or a time that would lose digits."""
    dated: list[str] = []

    def as_json(value: Any, name: str) -> Any:
        if isinstance(value, dict):
            return {inner: as_json(one, f"{name}.{inner}") for inner, one in value.items()}
        if isinstance(value, list):
            return [as_json(one, name) for one in value]
        if not isinstance(value, datetime.date | datetime.time):
            return value
        dated.append(name)
        if not isinstance(value, datetime.time | datetime.datetime):
            return value.isoformat()
        # tomllib silently drops digits beyond microseconds, so look for such digits in the original text.
        if finer := re.search(re.escape(f"{value:%H:%M:%S.%f}") + r"0*[1-9]\d*", text):
            raise Refused(f'ddb can\'t read the time {finer[0]} exactly. Put it in quotes, like "{finer[0]}".')
        return value.isoformat()

    try:
        table = tomllib.loads(text, parse_float=exact_float)
        entries = [Entry({"key": name, "value": as_json(value, name)}) for name, value in table.items()]
    except RecursionError:
        raise Refused("The TOML is nested too deeply.") from None
    except tomllib.TOMLDecodeError as error:
        raise Refused(f'This is not valid TOML: {error}. Expected lines like city = "Oslo".') from None
    except ValueError:
        raise Refused("A number has too many digits. Put it in quotes.") from None
    notes = [f"Dates and times were stored as text in {listed(dict.fromkeys(dated))}."] if dated else []
    return Document("toml", entries, notes)
