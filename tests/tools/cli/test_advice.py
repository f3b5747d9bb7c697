"""A command from a message, pasted into a real shell, changes only what the message is about."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Callable

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli.main import main
from tests.support.processes import environment
from tests.support.timeouts import HANG_S

Said = Callable[..., str]
NAMES = ["plain", "-x", "it's $a; 😀", "@a", "=a", "-"]


@pytest.fixture
def said(client: Client, capsys: pytest.CaptureFixture[str]) -> Said:
    def said(*words: str) -> str:
        main(["--server", client.servers[0], "--timeout", str(HANG_S), *words])
        return capsys.readouterr().err

    return said


def paste(line: str) -> int:
    assert " --server " in line, "it would reach the default cluster"
    script = f'ddb() {{ "$0" -m ddb --timeout {HANG_S} "$@"; }}; {line}'
    return subprocess.run(["sh", "-c", script, sys.executable], env=environment(), stdin=subprocess.DEVNULL).returncode


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES[:3])
def test_the_command_suggested_by_retry_leaves_intentionally_delayed_items_alone(
    client: Client, said: Said, name: str
) -> None:
    queue = client.queue(name, backoff_s=3600)
    queue.put("backs off")
    with contextlib.suppress(OSError), queue.take(ttl_s=HANG_S):
        raise OSError
    line = said("queue", "retry", "--all", "--", name).split("`")[1]
    reminder = queue.put("next week", delay_s=7 * 86400)
    assert paste(line) == 0
    assert (queue.promote(reminder), queue.promote()) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("key", NAMES)
def test_the_command_suggested_by_incr_preserves_the_number_its_ttl_and_later_writes(
    client: Client, said: Said, key: str
) -> None:
    client.put(key, "41", ttl_s=3600)
    line = said("incr", "--key", key).partition("To store a number: ")[2]
    assert paste(line) == 0
    assert client.call({"op": "incr", "key": key})["value"] == 42
    assert paste(line) == 4
    found = client.call({"op": "get", "key": key})
    assert found["value"] == 42 and found["ttl"] > 0


def test_incr_does_not_suggest_overwriting_non_numeric_text(client: Client, said: Said) -> None:
    client.put("city", "Oslo")
    assert "ddb put" not in said("incr", "city")
