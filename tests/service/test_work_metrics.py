"""The metrics of queues and jobs, and what rights hide of them and of the lists."""

import json
import shutil
import subprocess

import pytest

import ddb
from ddb.errors import Forbidden
from ddb.protocol.waiter import Continuation
from ddb.service.metrics import NAMES_MAX, Metrics
from ddb.tools.admin.doctor import samples
from ddb.tools.cli.main import main
from tests.support.simulated_tests import simulated
from tests.support.timeouts import HANG_S

NAME = 'a/"b"%2F\\\n} 🌊'
LABEL = r'"a/\"b\"%2F\\\n} 🌊"'


def fail(db, name):
    queue = db.queue(name, attempts_max=1)
    queue.put(1)
    with pytest.raises(KeyError), queue.take():
        raise KeyError
    with pytest.raises(KeyError):
        db.once(name, {}.popitem, every_s=3600)


def scraped(db):
    found = samples(db.call({"op": "metrics"})["text"])
    return {name: value for name, value in found.items() if name.startswith(("ddb_queue", "ddb_job"))}


def test_a_cleared_queue_reports_zeros_and_a_deleted_queue_has_no_series(client):
    fail(client, NAME)
    failed = {f'ddb_queue_items{{queue={LABEL},state="failed"}}': 1, f"ddb_jobs_failed{{name={LABEL}}}": 1}
    assert {name: value for name, value in scraped(client).items() if value} == failed
    client.queue(NAME).clear()
    assert [value for name, value in scraped(client).items() if f"queue={LABEL}" in name] == [0] * 7
    client.call({"op": "delete_range", "prefix": "ddb/"})
    assert len(scraped(client)) == 9 and not any(scraped(client).values())


@pytest.mark.skipif(shutil.which("promtool") is None, reason="there is no promtool here")
def test_promtool_accepts_metrics_with_special_characters_in_names(client):
    fail(client, NAME + "\r\x1b\0")
    text = client.call({"op": "metrics"})["text"].encode()
    done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_number_of_series_is_capped_and_the_excess_is_aggregated(client):
    names = [f"{n:03}" for n in range(NAMES_MAX + 20)]
    client.call({"op": "txn", "then": [{"op": "queue_put", "queue": name, "value": 1} for name in names]})
    client.call({"op": "txn", "then": [{"op": "put", "key": f"ddb/once/{name}/record", "value": 1} for name in names]})
    found = scraped(client)
    assert len(found) == 909
    assert found['ddb_queue_items{queue="",state="waiting"}'] == found['ddb_jobs_failed{name=""}'] == 20


@simulated()
async def test_queue_metrics_are_omitted_until_the_queues_have_been_counted(sim, monkeypatch):
    for part in ("_of_data", "_of_node"):  # these need real files and sockets
        monkeypatch.setattr(Metrics, part, lambda self: ())
    async with sim.connect() as db:
        await db.queue(NAME).put(1)
        assert "ddb_queue_items" in (await db.call({"op": "metrics"}))["text"]
        census = sim.node("n1").engine.activity.census
        census.__init__(census._table, census._times, {})
        replies = []
        *_, scrape = sim.node("n1").service._ops["metrics"]
        scrape({}, Continuation(sim.now + 5, replies.append))
        assert b"ddb_has_leader" in replies[0] and b"ddb_queue" not in replies[0]
        assert (await db.call({"op": "work_status"}))["waiting"] == 1


@pytest.mark.slow
def test_a_name_appears_only_for_a_user_who_may_read_it(cluster, tmp_path, capsys):
    secured = cluster(1, secure=True)
    node, admin = secured.nodes[0], secured.directory / "registry" / "admin.ddb"

    def run(user, *words):
        main(["--server", node.address, "--credentials", str(user), f"--timeout={HANG_S}", *words])
        return capsys.readouterr()

    with ddb.connect(node.address, credentials=admin, timeout_s=HANG_S) as db:
        for name in ("mail", "secret", "secret too"):
            fail(db, name)
        assert db.call({"op": "work_status"})["partial"] is False
    for user, allow, named in (("blind", [], 0), ("eye", ["--allow", "ddb/queue/mail/:r"], 1)):
        file = tmp_path / f"{user}.ddb"
        run(admin, "user", "add", user, "--metrics", *allow, "--file", str(file))
        with ddb.connect(node.address, credentials=file, timeout_s=HANG_S) as db:
            found = scraped(db)
            assert "secret" not in str(found) and found['ddb_jobs_failed{name=""}'] == 3
            assert found.get('ddb_queue_items{queue="mail",state="failed"}', 0) == named
            assert found['ddb_queue_items{queue="",state="failed"}'] == 3 - named
            status = db.call({"op": "work_status"})
            assert (status["failed"], status["failed_jobs"], status["partial"]) == (named, 0, True)
            for request in ({"op": "work_status", "queue": "secret"}, {"op": "get", "key": "k", "brief": True}):
                with pytest.raises(Forbidden):
                    db.call(request)
    for command in ("queue", "once", "locks", "doctor"):
        assert "may be hidden" in str(run(file, command)) and "may be hidden" not in str(run(admin, command))
        assert json.loads(run(file, command, "--json").out)["partial"] is True
