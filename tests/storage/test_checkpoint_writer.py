"""How much a checkpoint writes."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from ddb.protocol.codec import encode_batch
from ddb.state.kv import StateMachine
from ddb.store import Store

IO = Path("/proc/thread-self/io")


def written_bytes():
    return int(dict(line.split(": ") for line in IO.read_text().splitlines())["wchar"])


@pytest.mark.skipif(not IO.exists(), reason="the system does not count what a thread writes")
def test_a_checkpoint_writes_each_page_only_to_the_write_ahead_log_and_the_file(tmp_path):
    draw = random.Random(1)
    with Store.open(tmp_path / "state.db") as store:
        machine = StateMachine(store, 0)
        for _ in range(2):
            puts = [["put", f'"\\😀{key}', b"%d" % draw.getrandbits(800)] for key in range(5000)]
            machine.apply_batch(encode_batch(machine.applied + 1, 1, 0, [b""] * len(puts), puts))
            checkpoint = store.begin_checkpoint(machine.applied, 1, None)
            before = written_bytes()
            checkpoint.write()
            assert written_bytes() - before < 2.2 * store.path.stat().st_size
            store.finish_checkpoint(checkpoint)
