"""An import into a cluster on which programs are at work."""

import json

import pytest

from ddb.tools.cli import main
from tests.support.harness import Cluster, wait
from tests.support.lost_replies import Relay


@pytest.fixture
def run(client, capsys, tmp_path, monkeypatch):
    def run_main(*words):
        assert main.main(["--server", client.servers[0], *words]) == 0
        return capsys.readouterr().err

    monkeypatch.chdir(tmp_path)
    return run_main


def drained(queue):
    return [queue.get(wait_s=0) for _ in range(queue.size())]


@pytest.mark.parametrize("save", ["export", "backup"])
def test_importing_queue_items_preserves_newer_items_and_active_claims(client, run, save):
    queue = client.queue('"q"/🌊')
    queue.put_all(["done", [b"running", {"$b64": 1}]])
    run(save, "saved")
    last = queue.put_all(["a", "b"])
    queue.get()
    with queue.take():
        assert "Left out" not in run("import", "saved", "--all")
    assert client.get(f"{queue.prefix}tickets").value == last
    queue.put("c")
    assert drained(queue) == ["done", "a", "b", "c"]


def test_an_imported_item_does_not_overwrite_a_concurrent_item_with_the_same_number(alone, client, run):
    queue = client.queue("q")
    queue.put_all(["old 1", "old 2"])
    run("export", "saved")
    client.delete_prefix(queue.prefix)

    def answer(request):
        if request["op"] == "txn" and not queue.size():
            client.put(f"{queue.prefix}item/64{1:014x}", "new")
        return relay.passed_on(request)

    with Relay(alone.nodes[0]) as relay:
        relay.answer = answer
        assert "Left out 1 key whose place in a queue" in run("import", "saved", "--server", relay.address)
    assert drained(queue) == ["new", "old 2"]


@pytest.mark.parametrize("batch_ops", [1, 1000])
def test_an_imported_deletion_removes_only_queue_items_from_the_same_import(
    client, run, tmp_path, monkeypatch, batch_ops
):
    monkeypatch.setattr("ddb.tools.cli.import_export.import_data.BATCH_OPS", batch_ops)
    queue = client.queue("q")
    queue.put("new")
    first, second = (f"{queue.prefix}item/64{number:014x}" for number in (1, 2))
    records = [{"key": second, "value": "old"}, {"key": first, "deleted": True}, {"key": second, "deleted": True}]
    (tmp_path / "saved").write_text("".join(json.dumps(record) + "\n" for record in records))
    run("import", "saved")
    assert drained(queue) == ["new"]


@pytest.mark.slow
@pytest.mark.parametrize("save", ["export", "backup"])
def test_import_neither_duplicates_a_failed_item_nor_lets_a_delayed_item_expire(client, run, save):
    queue = client.queue("moved", attempts_max=1)
    queue.put("fails")
    queue.put("later", delay_s=600)
    run(save, "saved")
    with pytest.raises(OSError, match="no paper"), queue.take():
        raise OSError("no paper")
    client.delete_prefix(f"{queue.prefix}later/")
    run("import", "saved", "--all")
    run("import", "saved", "--into", "old/")
    assert (queue.size(), len(queue.failed())) == (1, 1)
    for into in ("", "old/"):
        (item,) = client.call({"op": "scan", "prefix": f"{into}{queue.prefix}later/"})["items"]
        assert ("ttl" in item) == (not into)


@pytest.mark.slow
def test_mirror_stays_in_sync_when_a_delayed_item_becomes_ready_in_the_target_first(client, run, tmp_path):
    queue = client.queue("mirrored", backoff_s=600)
    number = queue.put("job")
    with pytest.raises(OSError, match="no paper"), queue.take():
        raise OSError("no paper")
    (later,) = client.scan(f"{queue.prefix}later/")
    with Cluster(tmp_path, 1, registry=False) as cluster:
        target = cluster.client()

        def mirror_after_delay(*words):
            target.put(later.key, "job", ttl_s=0.001)
            wait(lambda: target.count(f"{queue.prefix}item/"))
            run("mirror", target.servers[0], "--once", *words)
            assert [item.key for item in target.scan("ddb/")] == [item.key for item in client.scan("ddb/")]

        run("mirror", target.servers[0], "--once")
        mirror_after_delay("--restart")
        queue.drop(number)
        mirror_after_delay()


def test_a_key_keeps_its_lease(client, run):
    with client.lease(600) as lease:
        client.put("online", 1)
        client.put("plain", 1)
        run("export", "saved")
        client.put("online", 1, lease=lease)
        client.put("plain", 2)
        assert "Left out 1 key that a lease holds now: 'online'." in run("import", "saved")
    assert {item.key: item.value for item in client.scan()} == {"plain": 1}


def test_a_deletion_in_a_resumed_import_does_not_remove_an_existing_queue_item(client, run, tmp_path):
    queue = client.queue("resumed")
    key = f"{queue.prefix}item/64{queue.put('new'):014x}"
    first = json.dumps({"key": "plain", "value": 1}) + "\n" + json.dumps({"key": key, "value": "old"}) + "\n"
    (tmp_path / "saved").write_text(first + "broken\n")
    assert main.main(["--server", client.servers[0], "import", "saved"]) != 0
    (tmp_path / "saved").write_text(first + json.dumps({"key": key, "deleted": True}) + "\n")
    assert "Resuming after line 2" in run("import", "saved")
    assert drained(queue) == ["new"]
