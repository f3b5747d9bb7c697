"""Replaced values and users in the history, with real, secured nodes."""

import dataclasses
import json

import ddb as library
from ddb.security.credentials import Credentials, hash_token
from tests.support.processes import ddb

NAME = 'Ada "🦉"'


def test_history_and_watches_show_which_user_made_each_change(cluster, tmp_path):
    one = cluster(1, secure=True)
    (node,) = one.nodes
    admin = Credentials.load(one.registry.directory / "admin.ddb")
    for name, right, file in ((NAME, "rw", "writer"), ("reader", "r", "reader")):
        assert node.ask(op="user_add", name=name, hash=hash_token(name), allow={"p/": right})["ok"]
        dataclasses.replace(admin, token=name).save(tmp_path / file)
    with (
        library.connect(node.address, credentials=tmp_path / "writer") as writer,
        library.connect(node.address, credentials=tmp_path / "reader") as reader,
        reader.watch(prefix="p/") as watch,
    ):
        first = writer.put("p/a", 1).rev
        writer.delete("p/a")
        writer.put("p/b", 1, ttl_s=0.01)
        assert [next(watch).user for _ in range(4)] == [NAME, NAME, NAME, None]
        assert [change.user for change in reader.history(prefix="p/")] == [NAME, NAME, NAME, None]
    as_reader = (node.address, "--credentials", str(tmp_path / "reader"))
    heading, row, *_ = ddb(*as_reader, "history", "p/a").stdout.splitlines()
    assert heading.endswith("USER") and row.endswith(NAME)
    assert (
        json.loads(ddb(*as_reader, "watch", "p/", "--from", str(first), "--limit", "1", "--json").stdout)["user"]
        == NAME
    )
