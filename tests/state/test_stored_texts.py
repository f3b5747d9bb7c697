"""Pins every text that the state machine can store.

Sessions store replies, queues store errors, and the digest covers both. A node that words one of them differently gets
a different digest during a rolling upgrade, concludes that its data is corrupt, and discards it.

The texts are read from the source, so errors that no test provokes are pinned too. A new module in ddb/state/ is
included automatically.
"""

import ast
import importlib
import inspect
import pkgutil
from pathlib import Path

import pytest

from ddb import state, strict_json
from ddb.errors import BadRequest
from tests.support.literals import texts

PINNED = Path(__file__).with_name("stored_texts.txt")
NEVER_STORED = {"history"}  # it only answers reads
MODULES = [f"ddb.state.{one.name}" for one in pkgutil.iter_modules(state.__path__) if one.name not in NEVER_STORED]
MODULES += ["ddb.protocol.queue_keys", "ddb.protocol.recipe_lines", "ddb.engine.migration"]
# Only a scan with `columns` uses these, and a txn refuses that field (test_kv.py).
OF_COLUMNS = {repr('{"ok":true,"keys":['), repr('],"values":[')}
ADVICE = "Restore any missing text. Add a new one to stored_texts.txt only if it belongs to a new feature level."


def texts_of(name, old="", new=""):
    module = importlib.import_module(name)
    tree = ast.parse(inspect.getsource(module).replace(old, new))
    if name == "ddb.engine.migration":
        (tree,) = (node for node in tree.body if getattr(node, "name", "") == "_OldStateMachine")
    return {repr(text) for text in texts(tree, vars(module))}


def test_no_stored_text_has_changed():
    found = {text for name in MODULES for text in texts_of(name)}
    pinned = set(PINNED.read_text(encoding="utf-8").splitlines())
    missing, new = sorted(pinned - found), sorted(found - OF_COLUMNS - pinned)
    assert not missing and not new, "\n".join([ADVICE, "Missing:", *missing, "New:", *new])


def test_the_encoding_of_a_stored_error_has_not_changed():
    expected = r'{"ok":false,"error":"bad_request","message":"\"🙂\\","lease":7}'
    assert strict_json.failure(BadRequest('"🙂\\', lease=7)) == expected.encode()


def test_the_error_of_an_incr_that_overflows_has_not_changed():
    """It is the only stored text from outside the state machine, whose other numbers were validated earlier."""
    with pytest.raises(BadRequest) as refused:
        strict_json.encode(10**4300)
    assert refused.value.message == "An integer has more than 4300 digits; send it as a string."


@pytest.mark.parametrize(
    ("module", "old", "new"),
    [
        ("queues", " (any more)", ""),
        ("queues", "worker's lease ended", "worker's lease expired"),
        ("leases", "{KEYS_MAX}", "{KEYS_MAX + 1}"),
        ("leases", "{LEASES_MAX}", "{LEASES_MAX:,}"),
        ("leases", "{lease} ", "{lease:,} "),
        ("leases", "TooLarge(", "BadRequest("),
        ("rights", "'write'", "'modify'"),
        ("kv", '"deleted":0', '"deleted": 0'),
    ],
)
def test_the_pinned_string_check_detects_small_edits(module, old, new):
    assert texts_of(f"ddb.state.{module}", old, new) - set(PINNED.read_text(encoding="utf-8").splitlines())
