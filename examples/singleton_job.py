"""A job that runs on exactly one host, and moves to another one if that host dies.

    python3 -m examples.singleton_job

This starts a cluster and three processes that stand for hosts. On real hosts, set DDB_SERVER and run
`python3 -m examples.singleton_job NAME` on each.
"""

import contextlib
import subprocess
import sys
import time

import ddb
import ddb.testing


def host(name: str) -> None:
    """Wait until this host is elected, and do one round of the job after another."""
    with ddb.connect(exactly_once=True, timeout_s=30) as db:
        while True:
            with contextlib.suppress(ddb.LockLost), db.election("report", ttl_s=2, value=name):
                # A host may pause, and wake up after another one was elected. Then its write raises LockLost.
                while True:
                    db.put("report", {"by": name, "round": next_round(db)})
                    time.sleep(0.1)


def next_round(db: ddb.Client) -> int:
    return int(db.get("report", {"round": 0})["round"]) + 1


def demo() -> None:
    with ddb.testing.Cluster(3) as cluster:
        db = cluster.connect(timeout_s=30)
        reports = db.watch("report")
        command = [sys.executable, "-m", "examples.singleton_job"]
        hosts = {name: subprocess.Popen([*command, name], env=cluster.environment()) for name in ("a", "b", "c")}
        try:
            seen = [next(reports).value]
            print(f"The job runs on host {seen[0]['by']}.")

            cluster.leader().kill()
            seen += [next(reports).value for _ in range(5)]
            print(f"The leader of ddb has died. The job runs on host {seen[-1]['by']}.")

            dead = seen[-1]["by"]
            hosts[dead].kill()
            while seen[-1]["by"] == dead:
                seen.append(next(reports).value)
            print(f"Host {dead} has died. The job runs on host {seen[-1]['by']}.")

            rounds = [report["round"] for report in seen]
            print("Every round ran once:", rounds == list(range(1, len(rounds) + 1)))
        finally:
            for process in hosts.values():
                process.kill()
                process.wait()


if __name__ == "__main__":
    if len(sys.argv) > 1:
        host(sys.argv[1])
    else:
        demo()
