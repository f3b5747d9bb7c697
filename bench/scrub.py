"""The CPU time that scrubs cost an idle node. Needs Linux.

It asks for a scrub every second, which is the worst case. It measures the node's worker threads from the end of one
scrub to the end of a later one, once the node has spent the budget that it had saved up.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import ddb
from ddb.engine.scrub import CPU_SHARE, EVERY_S
from ddb.tools.admin.doctor import samples


def workers_cpu_s(pid: int) -> float:
    """The CPU time of all threads except the event loop's."""
    threads = [thread for thread in Path(f"/proc/{pid}/task").iterdir() if thread.name != str(pid)]
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def scrub(db: ddb.Client) -> None:
    """Ask for a scrub until one has finished."""
    asked_at = time.monotonic()
    while not db.call({"op": "scrub"})["finished"]:
        time.sleep(1)
        if samples(db.call({"op": "metrics"})["text"])["ddb_scrub_age_seconds"] < time.monotonic() - asked_at:
            return


def measure(db: ddb.Client, pid: int, keys: int, seconds: int) -> None:
    """Fill the node, and print the cost of one scrub. Unless `seconds` is 0, also print the cost of constant ones."""
    for first in range(0, keys, 1000):
        puts = [{"op": "put", "key": f"key/{n:09d}", "value": "v" * 100} for n in range(first, min(first + 1000, keys))]
        db.call({"op": "txn", "then": puts})
    db.snapshot()
    time.sleep(1)
    before_s = workers_cpu_s(pid)
    scrub(db)
    print(f"one scrub of {keys:,} keys: {workers_cpu_s(pid) - before_s:.2f} s of CPU time", flush=True)
    if not seconds:
        return
    began_at = time.monotonic()
    while workers_cpu_s(pid) - before_s < CPU_SHARE * (EVERY_S + time.monotonic() - began_at):
        scrub(db)
    # The pause after a scrub pays for it, so count the first scrub but not the last.
    before_s = after_s = workers_cpu_s(pid)
    scrub(db)
    began_at = time.monotonic()
    while time.monotonic() < began_at + seconds:
        after_s = workers_cpu_s(pid)
        scrub(db)
    print(f"asked every second: {(after_s - before_s) / (time.monotonic() - began_at):.2%} of one core")


def main() -> None:
    """Measure a node in a temporary directory."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=20_000, help="how many keys to store, with 100-byte values")
    parser.add_argument("--seconds", type=int, default=60, help="the minimum time to measure; 0 measures one scrub")
    parser.add_argument("--dir", help="where to put the data")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.dir) as directory:
        command = [sys.executable, "-m", "ddb.node", "--port", "0", "--data-dir", directory]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as node:
            try:
                while node.poll() is None and not Path(directory, "ddb.sock").exists():
                    time.sleep(0.1)
                with ddb.connect(f"{directory}/ddb.sock", credentials="", timeout_s=120) as db:
                    measure(db, node.pid, args.keys, args.seconds)
            finally:
                node.terminate()


if __name__ == "__main__":
    main()
