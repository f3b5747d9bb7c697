"""Extracts the messages quoted in docs/troubleshooting.md."""

import re
from typing import NamedTuple

from tests.support.processes import REPOSITORY


class Quote(NamedTuple):
    heading: str
    error: str  # the name of the exception, if the page gives one
    text: str

    def matches(self, message):
        parts = (re.escape(part.strip()) for part in self.text.split("…"))
        return re.fullmatch(".*".join(parts), message, re.DOTALL) is not None


PAGE = (REPOSITORY / "docs/troubleshooting.md").read_text(encoding="utf-8")
QUOTES = [
    Quote(heading, error, text)
    for heading, block in re.findall(r"(?m)^#+ (.*)\n(?:(?!#).*\n)*?```\n((?:.*\n)*?)```", PAGE)
    for error, text in re.findall(r"(?m)^(?:(\w+): )?(.+)$", block)
]
