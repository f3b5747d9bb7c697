"""A workflow as a replicated class: workers move orders through their steps, while the leader of ddb dies.

    python3 -m examples.workflow

Each worker is a thread with a client of its own here. It could as well be a process on another host.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import ddb
import ddb.testing

STEPS = ["pay", "pack", "ship"]
CLAIM_S = 10.0  # after this time, another worker may take over a step


@dataclass
class Orders:
    open: dict[str, dict[str, Any]] = field(default_factory=dict)
    shipped: int = 0

    @ddb.command
    def place(self, order: str) -> None:
        self.open[order] = {"step": STEPS[0], "claimed_until": 0.0}

    @ddb.command
    def claim(self, now: float) -> tuple[str, str] | None:
        """Return an order and its next step. A command must not read the clock, so the caller passes the time."""
        for order, entry in self.open.items():
            if entry["claimed_until"] < now:
                entry["claimed_until"] = now + CLAIM_S
                return order, entry["step"]
        return None

    @ddb.command
    def finish(self, order: str, step: str) -> bool:
        """Record that `step` is done. Returns False if another worker has taken over and was faster."""
        if order not in self.open or self.open[order]["step"] != step:
            return False
        if step == STEPS[-1]:
            del self.open[order]
            self.shipped += 1
        else:
            self.open[order] = {"step": STEPS[STEPS.index(step) + 1], "claimed_until": 0.0}
        return True


def work(db: ddb.Client) -> int:
    """Do steps until no order is open, and return how many."""
    orders = db.replicated("orders", Orders)
    finished = 0
    while orders.read(lambda state: len(state.open)):
        claimed = orders.call(Orders.claim, time.time())
        time.sleep(0.01)  # the real work belongs here, outside of the commands
        if claimed is not None:
            finished += orders.call(Orders.finish, *claimed)
    return finished


def main() -> None:
    with ThreadPoolExecutor() as pool, ddb.testing.Cluster(3) as cluster:
        orders = cluster.connect(timeout_s=30).replicated("orders", Orders)
        for number in range(30):
            orders.call(Orders.place, f"order-{number}")
        print("Open orders:", orders.read(lambda state: len(state.open)))

        workers = [pool.submit(work, cluster.connect(timeout_s=30)) for _ in range(3)]
        orders.wait_for(lambda state: state.shipped >= 10)
        cluster.leader().kill()
        print("The leader of ddb has died.")

        print("Finished steps:", sum(worker.result() for worker in workers))
        print("The end:", orders.read())


if __name__ == "__main__":
    main()
