"""A workflow as a replicated class: workers move orders through their steps, while the leader of ddb dies.

    python3 -m examples.workflow

Each worker is a thread with a client of its own here. It could as well be a process on another host.
"""

import enum
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import ddb
import ddb.testing

CLAIM = timedelta(seconds=10)  # after this time, another worker may take over a step


class Step(enum.IntEnum):
    PAY = 1
    PACK = 2
    SHIP = 3


@dataclass
class Order:
    price: Decimal
    step: Step = Step.PAY
    claimed_until: datetime | None = None


@dataclass
class Orders:
    open: dict[int, Order] = field(default_factory=dict)
    done: Counter[Step] = field(default_factory=Counter)
    income: Decimal = Decimal(0)

    @ddb.command
    def place(self, number: int, price: Decimal) -> None:
        self.open[number] = Order(price)

    @ddb.command
    def claim(self, now: datetime) -> tuple[int, Step] | None:
        """Return an order and its next step. A command must not read the clock, so the caller passes the time."""
        for number, order in self.open.items():
            if order.claimed_until is None or order.claimed_until < now:
                order.claimed_until = now + CLAIM
                return number, order.step
        return None

    @ddb.command
    def finish(self, number: int, step: Step) -> bool:
        """Record that `step` is done. Returns False if another worker has taken over and was faster."""
        order = self.open.get(number)
        if order is None or order.step is not step:
            return False
        self.done[step] += 1
        if step is Step.SHIP:
            self.income += self.open.pop(number).price
        else:
            self.open[number] = Order(order.price, Step(step + 1))
        return True


def work(db: ddb.Client) -> int:
    """Do steps until no order is open, and return how many."""
    orders = db.replicated("orders", Orders)
    finished = 0
    while orders.read(lambda state: len(state.open)):
        claimed = orders.call(Orders.claim, datetime.now(UTC))
        time.sleep(0.01)  # the real work belongs here, outside of the commands
        if claimed is not None:
            finished += orders.call(Orders.finish, *claimed)
    return finished


def main() -> None:
    with ThreadPoolExecutor() as pool, ddb.testing.Cluster(3) as cluster:
        orders = cluster.connect(timeout_s=30).replicated("orders", Orders)
        for number in range(30):
            orders.call(Orders.place, number, Decimal("19.99"))
        print("Open orders:", orders.read(lambda state: len(state.open)))

        workers = [pool.submit(work, cluster.connect(timeout_s=30)) for _ in range(3)]
        orders.wait_for(lambda state: state.done[Step.SHIP] >= 10)
        cluster.leader().kill()
        print("The leader of ddb has died.")

        print("Finished steps:", sum(worker.result() for worker in workers))
        end = orders.read()
        print(f"The end: {len(end.open)} open, {end.done[Step.SHIP]} shipped, {end.income} earned")


if __name__ == "__main__":
    main()
