"""Four processes call one replicated object while leaders and callers are killed and frozen.

tests/client/transport/test_failover.py has the same on simulated time.
"""

import itertools
import json
import signal
import subprocess
import sys

import pytest

import ddb.testing
from tests.cluster.programs import ledger
from tests.support.harness import wait
from tests.support.processes import environment
from tests.support.proving import size
from tests.support.timeouts import HANG_S

CALLS = size(400, 10_000)


FAULTS = ["kill leader", "freeze caller", "freeze leader", "kill caller"] * size(1, 5)


class Callers:
    """The processes. All of them append to one file."""

    def __init__(self, cluster, path):
        self.running = []
        self._environment = environment(DDB_SERVER=cluster.address, DDB_CREDENTIALS=cluster.credentials)
        self._path = path
        self._names = itertools.count()
        path.touch()

    def start(self):
        with self._path.open("ab") as output:
            command = [sys.executable, ledger.__file__, str(next(self._names))]
            self.running.append(subprocess.Popen(command, stdout=output, env=self._environment))

    def kill_oldest(self):
        process = self.running.pop(0)
        process.kill()
        assert process.wait() == -signal.SIGKILL, "it has not ended by itself"

    def fates(self):
        return dict(json.loads(line) for line in self._path.read_text().split("\n")[:-1])

    def wait_for_calls(self, count):
        wait(lambda: self._path.read_bytes().count(b"\n") >= count, 2 * HANG_S, f"{count} calls")


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.parametrize("secure", size([True], [False, True]))
def test_every_acknowledged_call_is_there_once(tmp_path, record_property, secure):
    step = CALLS // (len(FAULTS) + 1)
    with ddb.testing.Cluster(3, secure=secure, timeout_s=HANG_S) as cluster:
        callers = Callers(cluster, tmp_path / "fates")
        try:
            for _ in range(4):
                callers.start()
            callers.wait_for_calls(step)
            for fault in FAULTS:
                frozen = callers.running[-1]
                if fault == "kill leader":
                    cluster.leader().kill()
                elif fault == "freeze leader":
                    cluster.leader().freeze()
                elif fault == "freeze caller":
                    frozen.send_signal(signal.SIGSTOP)
                else:
                    callers.kill_oldest()
                    callers.start()
                callers.wait_for_calls(len(callers.fates()) + step)  # the others go on while the fault lasts
                frozen.send_signal(signal.SIGCONT)
                cluster.heal()
            callers.wait_for_calls(CALLS)
        finally:
            for process in callers.running:
                process.kill()
            statuses = [process.wait() for process in callers.running]
        db = cluster.connect(timeout_s=HANG_S)
        lines = db.replicated("ledger", ledger.Ledger).read().lines
        stored_calls = db.count("ddb/object/ledger/log/")
    fates = callers.fates()
    assert statuses == [-signal.SIGKILL] * 4
    assert [fate for fate in fates.values() if not isinstance(fate, int)] == [], "no call has failed"
    assert all(lines[place] == line for line, place in fates.items()), "each is at the place that its caller was told"
    assert len(set(lines)) == len(lines)
    assert len(lines) - len(fates) <= 4 + FAULTS.count("kill caller"), "a killed caller had one call under way"
    assert stored_calls < len(lines), "snapshots were stored"
    record_property("acknowledged calls", len(fates))
    record_property("faults", len(FAULTS))
    record_property("calls left in the log", stored_calls)
