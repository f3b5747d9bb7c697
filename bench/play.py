"""The speed of `python3 -m course.play` in Chromium, from a command until the page has drawn its result.

python -m bench.play    # 4 minutes

The goals: a step takes under 100 ms, and going back in a run of two virtual minutes under a second. The time of a step
leaves out its animation. Each move in the past comes after a rest, in which the server prepares its spare runs.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from bench.browser import CHROMIUM, Browser, chromium
from bench.cluster import table
from bench.servers import processes_cpu_s, run_command

ROOT = Path(__file__).resolve().parents[1]
WRITE_EVERY_S = 10
REST_S = 1.0
TIMED = """(async () => {{
  const began = performance.now();
  await {};
  draw();
  await new Promise(requestAnimationFrame);
  if (session.error) throw new Error(session.error);
  return performance.now() - began;
}})()"""


def measure(browser: Browser, nodes: int, run_s: int) -> dict[str, list[float]]:
    """The milliseconds of each kind of command."""
    figures = defaultdict(list)
    command = [sys.executable, "-m", "course.play", "3.2"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout
        try:
            with browser.showing(server.stdout.readline().split()[1], "You are the network") as run:

                def timed(line: str) -> float:
                    return float(run(TIMED.format(f"command('{line}')")))

                run("matchMedia = () => ({ matches: true })")  # as if the user had asked for reduced motion
                timed(f"nodes {nodes}")
                figures["a step"] += [timed("step") for _ in range(5)]
                timed("node n1")
                run("(async () => { while (collecting) await collecting; })()")
                timed("move write n1")
                figures["a step with a node's variables open"] += [timed("step") for _ in range(6)]
                timed("close")
                for until in range(WRITE_EVERY_S, run_s + 1, WRITE_EVERY_S):
                    figures["a move"].append(timed("move write n1"))
                    figures["a step"] += [timed("step") for _ in range(6)]
                    run(TIMED.format(f"Object.assign(session, {{ now: {until} }}).load()"))
                    _rest(server.pid)
                figures["a step that finds only heartbeats"].append(timed("step"))
                for share in (0.995, 0.9, 0.745, 0.55, 0.08):  # some lie just before a spare run, which is the worst
                    _rest(server.pid)
                    figures["going back"].append(timed(f"go {share * run_s}"))
                    figures["a new move there"].append(timed("move kill n1"))
                figures["paused: processor ms in a second, server"].append(_rest(server.pid))
                figures["paused: processor ms in a second, page"] += [_used_ms(browser.page_pids()) for _ in range(3)]
        finally:
            server.terminate()
    return figures


def _family(pid: int) -> list[int]:
    children = [child for task in Path(f"/proc/{pid}/task").glob("*/children") for child in task.read_text().split()]
    return [pid, *(member for child in children for member in _family(int(child)))]


def _used_ms(pids: list[int]) -> float:
    before_s = processes_cpu_s(pids)
    time.sleep(REST_S)
    return 1000 * (processes_cpu_s(pids) - before_s) / REST_S


def _rest(pid: int) -> float:
    """Wait until the server and its simulations are nearly idle. Return what they still use."""
    for _ in range(120):
        with suppress(OSError):  # one of them has just ended
            family = _family(pid)
            if (used_ms := _used_ms(family)) < 20 and family == _family(pid):
                return used_ms
    raise RuntimeError("the server does not come to rest")


def main() -> None:
    """Measure with three nodes and with five, and print a table."""
    argparse.ArgumentParser(prog="python -m bench.play", description=(__doc__ or "").split("\n")[0]).parse_args()
    if CHROMIUM is None:
        raise RuntimeError("this needs Chromium")
    with chromium() as browser:
        rows = [
            (name, str(nodes), f"{statistics.median(times):.0f}", f"{max(times):.0f}")
            for nodes in (3, 5)
            for name, times in measure(browser, nodes, run_s=120).items()
        ]
    print(table(("command", "nodes", "median ms", "slowest ms"), rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.play", main))
