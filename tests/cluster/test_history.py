"""Replaced values and users in the history, with real nodes: secured, and together with those of an earlier release."""

import dataclasses
import json

import pytest

import ddb as library
from ddb.security.credentials import Credentials, hash_token
from tests.support import releases
from tests.support.processes import ddb
from tests.support.upgrading import agreed, replace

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


@pytest.mark.release
def test_a_node_in_a_mixed_version_cluster_keeps_previous_values_and_can_be_rolled_back(cluster):
    three = cluster(3, start=False, retain=8)
    releases.install("5.1.0", *three.nodes)
    three.start()
    node = three.followers()[0]

    def write(op, key, value=None):
        return three.leader().ask(op=op, key=key, value=value)["rev"]

    def restart_with(release):
        agreed(three)
        assert node.ask(op="snapshot")["ok"]
        replace(release, node)
        three.wait_ready()

    def before(key, rev):
        reply = node.ask(op="get", key=key, rev=rev - 1)
        return reply.get("value", reply.get("error"))

    for key in ("a", "b", "c", *["busy"] * 20):
        write("put", key, NAME)
    by_old = write("delete", "a")
    restart_with(None)
    by_new = write("delete", "b")
    assert (before("a", by_old), before("b", by_new)) == ("compacted", NAME)

    restart_with("5.1.0")
    assert [change["key"] for change in node.ask(op="history")["changes"][-2:]] == ["a", "b"]
    by_old_again = write("delete", "c")
    restart_with(None)
    assert (before("b", by_new), before("c", by_old_again)) == (NAME, "compacted")
    changes = node.ask(op="history", previous=True)["changes"][-3:]
    assert ["previous" in change for change in changes] == [False, True, False]
    agreed(three)
