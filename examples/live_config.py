"""Live configuration: a service keeps its settings in memory, and follows changes without a restart.

    python3 -m examples.live_config

This starts a node of its own. To use a cluster instead, pass the addresses of its nodes to `ddb.connect`.
"""

import tempfile

import ddb

with tempfile.TemporaryDirectory() as directory, ddb.start_node(directory) as node, ddb.connect(node.address) as db:
    db.update({"shop/discount": 0, "shop/banner": "Welcome"})
    config = db.view("shop/")  # reading it needs no request, so it also works while the cluster is down
    print("At the start:", dict(config))

    db.put("shop/discount", 20)  # any program may do this
    config.wait()
    print("After a put:", dict(config))

    db.delete("shop/banner")
    config.wait()
    print("After a delete:", dict(config))
