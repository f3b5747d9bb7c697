"""The protocol page is enough to write a client: client.js was written from it alone."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.harness import Cluster


@pytest.mark.skipif(shutil.which("node") is None, reason="there is no Node.js")
def test_a_javascript_client_increments_exactly_once_and_misses_no_events_while_nodes_are_killed(
    cluster: Callable[..., Cluster],
) -> None:
    three = cluster(3)

    def count() -> int:
        return three.leader().ask(op="get", key="n/a")["value"] or 0

    command = ["node", str(Path(__file__).with_name("client.js")), three.addresses]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        try:
            for node in (three.leader(), three.followers()[0]):
                before = count()
                three.wait(lambda before=before: count() > before + 20, what="it counts")  # type: ignore[misc]
                node.kill()
                node.start()
                three.wait_ready()
            output, _ = client.communicate(timeout=60)
        finally:
            client.kill()
    assert client.returncode == 0
    assert json.loads(output) == [[number, number] for number in range(1, count() + 1)]
