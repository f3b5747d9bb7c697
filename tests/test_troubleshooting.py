"""Every message that docs/troubleshooting.md quotes is in the source, with the exception that the page names."""

import ast
import functools
import importlib
import re

import pytest

from ddb import errors
from tests.support.literals import texts
from tests.support.processes import REPOSITORY
from tests.support.troubleshooting import QUOTES, Quote

pytestmark = pytest.mark.slow


@functools.cache
def messages():
    """Each text in ddb, with the code of the error that it is passed to (if any) and the names in its module."""
    found = []
    for path in sorted((REPOSITORY / "ddb").rglob("*.py")):
        parts = path.relative_to(REPOSITORY).with_suffix("").parts
        if not {"generated", "sim", "verify", "consul"} & set(parts):
            names = vars(importlib.import_module(".".join(parts).removesuffix(".__init__")))
            for text in texts(ast.parse(path.read_text(encoding="utf-8")), names):
                found.append((*re.fullmatch(r"(?s)(?:([a-z_]+): )?(.*)", text).groups(), names))
    return found


def is_true(quote):
    return any(
        not quote.error or (code == getattr(errors, quote.error).code if code else quote.error in names)
        for code, text, names in messages()
        if quote.matches(text)
    )


def test_every_message_quoted_in_the_troubleshooting_guide_exists_in_the_source():
    assert len(QUOTES) > 50
    assert [quote for quote in QUOTES if not is_true(quote)] == []


def test_a_quote_with_the_wrong_wording_or_exception_is_detected():
    assert is_true(Quote("", "LockLost", "The … was lost before the block finished; …"))
    assert not is_true(Quote("", "LockLost", "The … was lost after the block finished; …"))
    assert not is_true(Quote("", "BadRequest", "The … was lost before the block finished; …"))
