"""Live configuration: a service keeps its settings in memory, and follows changes without a restart.

    python3 -m examples.live_config

This starts a node of its own. To use a cluster instead, pass the addresses of its nodes to `ddb.connect`.
"""

import tempfile
import threading
from typing import Any

import ddb


class Config:
    """The settings below `prefix`. Reading `values` needs no request, so it also works while the cluster is down."""

    def __init__(self, db: ddb.Client, prefix: str) -> None:
        self.values: dict[str, Any] = {}
        self.changed = threading.Condition()
        self._db = db
        self._prefix = prefix
        self._follow()

    def _follow(self, ended_by: ddb.DdbError | None = None) -> None:
        """Read all settings, and watch from that revision on, so that no change is missed."""
        page = self._db.scan(self._prefix, limit=10_000)
        self._publish({item.key.removeprefix(self._prefix): item.value for item in page})
        # The watch survives the death of a node. It ends only if it falls far behind, and then this starts again.
        self._watch = self._db.on_change(self._apply, prefix=self._prefix, from_rev=page.rev + 1, on_end=self._follow)

    def _apply(self, event: ddb.Event) -> None:
        name = event.key.removeprefix(self._prefix)
        values = {**self.values, name: event.value}
        if event.kind == "delete":
            del values[name]
        self._publish(values)

    def _publish(self, values: dict[str, Any]) -> None:
        with self.changed:
            self.values = values  # a new dictionary, so that readers need no lock
            self.changed.notify_all()


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        ddb.start_node(directory) as node,
        ddb.connect(node.address, exactly_once=True) as operator,
        ddb.connect(node.address) as service,
    ):
        operator.update({"shop/discount": 0, "shop/banner": "Welcome"})
        config = Config(service, "shop/")
        print("At the start:", config.values)

        operator.put("shop/discount", 20)
        with config.changed:
            config.changed.wait_for(lambda: config.values["discount"] == 20)
        print("After a put:", config.values)

        operator.delete("shop/banner")
        with config.changed:
            config.changed.wait_for(lambda: "banner" not in config.values)
        print("After a delete:", config.values)


if __name__ == "__main__":
    main()
