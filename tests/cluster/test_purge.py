"""`ddb purge` and backups, judged as an operator would: by searching every file for the secret."""

import itertools
import json
import random
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import ddb as package
from tests.support import releases, upgrading
from tests.support.changes import both, put
from tests.support.harness import Cluster, wait
from tests.support.processes import DDB, ddb
from tests.support.proxy import Proxy
from tests.support.timeouts import HANG_S

pytestmark = pytest.mark.slow

KEY = 'config/"pass\\word 🗝'
SECRET = "hunter2-5f0c9a"


def files_with_secret(directory):
    found = []
    for path in directory.rglob("*"):
        try:
            found += [str(path.relative_to(directory))] * (path.is_file() and SECRET.encode() in path.read_bytes())
        except FileNotFoundError:  # a running node has just dropped it
            continue
    return found


def leak(db):
    """Store the secret in a short value and in a long one, in the snapshot and in the log."""
    db.put(KEY, SECRET)
    db.snapshot()
    db.call(both(put("config/other", "first"), put(KEY, {"long": [SECRET] * 2000})))
    db.put(KEY, "current")


def purge(cluster, *options):
    return ddb(cluster.addresses, "purge", KEY, "--yes", *map(str, options))


@pytest.mark.parametrize("is_deleted", [False, True])
def test_no_reply_file_or_backup_has_the_secret_and_all_else_stays(tmp_path, is_deleted):
    with Cluster(tmp_path / "cluster", 3, secure=True) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        admin = ["--credentials", str(cluster.registry.directory / "admin.ddb")]
        leak(db)
        if is_deleted:
            db.delete(KEY)
        later = db.put("config/other", "second").rev
        for node in cluster.nodes:
            wait(lambda node=node: db.call({"op": "backup", "copy": 7}, at=node.address)["size"])  # never fetched
            assert {"state.db", "backup.db"} < set(files_with_secret(node.directory))

        ada = str(tmp_path / "ada.ddb")
        ddb(cluster.addresses, "user", "add", "ada", "--allow", "config/:rw", "--file", ada, *admin)
        assert "administrator" in purge(cluster, "--credentials", ada).stderr
        unconfirmed = ddb(cluster.addresses, "purge", KEY, *admin)
        assert unconfirmed.returncode == 2 and "drops the history of all keys" in unconfirmed.stderr
        assert SECRET in str(db.history(key=KEY))

        done = purge(cluster, *admin)
        assert (done.returncode, done.stdout) == (0, "purged n1, n2, n3\n")
        for _ in ("as it runs", "after a restart"):
            assert files_with_secret(cluster.directory) == []
            for node in cluster.nodes:
                requests = [{"op": "history", "versions": True, "previous": True}, {"op": "log", "limit": 1000}]
                assert SECRET not in json.dumps([db.call(request, at=node.address) for request in requests])
                others = db.call({"op": "history", "key": "config/other", "versions": True}, at=node.address)
                assert [change["value"] for change in others["changes"]] == ["first", "second"]
                assert others["oldest"] <= later
            assert getattr(db.get(KEY), "value", None) == (None if is_deleted else "current")
            for node in cluster.nodes:
                node.kill()
            cluster.start_nodes()
            cluster.wait_ready()
        assert ddb(cluster.addresses, "backup", str(tmp_path / "backup.db"), *admin).returncode == 0
        assert files_with_secret(tmp_path) == []


def test_a_member_that_is_down_is_named_and_a_second_run_finishes(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        leak(cluster.client(timeout_s=HANG_S))
        cluster.wait_equal()
        absent = cluster.followers()[0]
        absent.kill()
        failed = purge(cluster)
        assert failed.returncode == 1 and f"{absent.name} was not purged" in failed.stderr
        assert files_with_secret(absent.directory)

        upgrading.replace(None, absent)
        cluster.wait_ready()
        assert purge(cluster).returncode == 0 and files_with_secret(tmp_path) == []

        for node in cluster.nodes:
            upgrading.replace(releases.PREVIOUS, node)
            cluster.wait_ready()
        upgrading.agreed(cluster)
        assert cluster.client(timeout_s=HANG_S).get(KEY).value == "current" and files_with_secret(tmp_path) == []


def test_the_command_fails_for_what_it_cannot_erase_and_names_it(tmp_path):
    with Cluster(tmp_path, 1, registry=False) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        leak(db)
        folder, backup = (cluster.nodes[0].directory / name for name in ("set-aside-1", "state.db.old"))
        folder.mkdir()
        assert ddb(cluster.addresses, "backup", str(backup)).returncode == 0
        failed = purge(cluster)
        assert (failed.returncode, failed.stdout) == (1, "") and f"{folder} on n1, {backup} on n1" in failed.stderr
        assert files_with_secret(tmp_path) == ["n1/state.db.old"]
        folder.rmdir()
        backup.unlink()

        queue = db.queue("mail", attempts_max=1)
        number = queue.put(SECRET)
        (key,) = [item.key for item in db.scan(prefix=queue.prefix + "item/")]
        with pytest.raises(ZeroDivisionError), queue.take():
            _ = 1 / 0
        failed = ddb(cluster.addresses, "purge", key, "--yes")
        assert failed.returncode == 1 and "still in its queue" in failed.stderr
        assert ddb(cluster.addresses, "queue", "drop", "mail", str(number), "--yes").returncode == 0
        assert ddb(cluster.addresses, "purge", key, "--yes").returncode == 3 and files_with_secret(tmp_path) == []


def test_a_key_that_no_member_remembers_is_still_erased(tmp_path):
    with Cluster(tmp_path, 1, registry=False, retain=0, keep_versions_for="0") as cluster:
        db = cluster.client(timeout_s=HANG_S)
        db.put("tenant/9/a", SECRET)
        db.delete("tenant/9/a")
        db.snapshot()
        assert files_with_secret(tmp_path)
        forgotten = ddb(cluster.addresses, "purge", "tenant/9/a", "--yes", "--json")
        assert forgotten.returncode == 3 and not json.loads(forgotten.stdout)["found"]
        assert files_with_secret(tmp_path) == []


def test_a_folder_or_a_misspelt_key_is_no_success(tmp_path):
    with Cluster(tmp_path, 1, registry=False) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        db.batch([put("tenant/9/a", SECRET), put("tenant/9/b", SECRET), put("tenant/10/a", "other")])
        db.delete_prefix("tenant/")
        for wrong in ("tenant/9/", "tenant/9/c"):
            unknown = ddb(cluster.addresses, "purge", wrong, "--yes")
            assert (unknown.returncode, unknown.stdout) == (3, "") and "use --prefix" in unknown.stderr
        assert ddb(cluster.addresses, "purge", "--prefix", "", "--yes").returncode == 2
        assert ddb(cluster.addresses, "purge", "--prefix", "tenant/9/", "--yes").returncode == 0
        assert files_with_secret(tmp_path) == [] and "other" in str(db.history(key="tenant/10/a", versions=True))


class Balancer(Proxy):
    """Sends the first connections to one node, and all later ones to another."""

    def __init__(self, first, count, then):
        self._servers = itertools.chain([first] * count, itertools.repeat(then))
        super().__init__(None)

    server = property(lambda self: next(self._servers), lambda self, _: None)


def test_each_member_is_purged_through_a_load_balancer(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        for count in (1, 2, 3):  # one of these switches between the listing of the members and their purge
            leak(db)
            with Balancer(cluster.followers()[0].address, count, cluster.leader().address) as balancer:
                assert ddb(balancer.address, "purge", KEY, "--yes").returncode == 0
            assert files_with_secret(tmp_path) == []


def test_an_import_continues_in_a_new_session(tmp_path):
    with Cluster(tmp_path, 1, registry=False) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        lines = "".join(json.dumps({"key": f"k/{number}", "value": number}) + "\n" for number in range(30_000))
        command = [*DDB, "--server", cluster.addresses, "import", "-", "--format", "jsonl"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as importing:
            importing.stdin.write(lines)
            importing.stdin.flush()
            (first, *_) = wait(lambda: db.call({"op": "history", "prefix": "k/", "limit": 1})["changes"])
            assert db.call({"op": "session_close", "client": first["client"]})["closed"]  # as a purge may
            importing.stdin.write(lines.replace("k/", "later/"))
        assert importing.returncode == 0 and db.count() == 60_000


def test_a_member_of_the_last_release_fails_the_purge(tmp_path):
    with Cluster(tmp_path, 1, registry=False) as cluster:
        upgrading.replace(releases.PREVIOUS, cluster.nodes[0])
        leak(cluster.client(timeout_s=HANG_S))
        failed = purge(cluster)
        assert failed.returncode == 1 and "Upgrade it" in failed.stderr


@pytest.mark.parametrize("keep_for", ["0", "1s"])
def test_a_backup_has_no_value_that_commands_can_no_longer_read(tmp_path, keep_for):
    with Cluster(tmp_path, 1, registry=False, retain=0, keep_versions_for=keep_for) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        leak(db)
        db.snapshot()
        wait(lambda: not db.history(key=KEY, versions=True).changes)
        assert ddb(cluster.addresses, "backup", str(tmp_path / "backup.db")).returncode == 0
        found = files_with_secret(tmp_path)
        assert found and "backup.db" not in found


class Tally:
    def __init__(self):
        self.total = 0

    @package.command
    def add(self, note=""):
        self.total += 1


def test_the_calls_of_a_replicated_object_fail_the_purge_until_its_advice_is_followed(tmp_path):
    with Cluster(tmp_path, 1, registry=False) as cluster:
        tally = cluster.client(timeout_s=HANG_S).replicated("tally", Tally)
        tally.call(Tally.add, SECRET)
        for which in (["ddb/object/tally/state"], ["--prefix", "ddb/object/t"], ["--prefix", "ddb/"]):
            failed = ddb(cluster.addresses, "purge", *which, "--yes")
            assert failed.returncode == 1 and "obj.reset(obj.read())" in failed.stderr
        tally.reset(tally.read())
        assert ddb(cluster.addresses, "purge", "ddb/object/tally/state", "--yes").returncode == 0
        assert files_with_secret(tmp_path) == [] and tally.read().total == 1


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 12))])
def test_purges_with_kills_and_a_lagging_member_disturb_no_program(tmp_path, seed):
    rng = random.Random(seed)
    with Cluster(tmp_path, 3) as cluster, ThreadPoolExecutor() as pool:
        db = cluster.client(timeout_s=HANG_S, exactly_once=True)
        for batch in range(20):  # so that rewriting and sending the snapshot take a while
            db.call(both(*(put(f"bulk/{batch}/{number}", "x" * 500) for number in range(1000))))
        leak(db)
        stop = threading.Event()
        queue, tally = db.queue("jobs"), db.replicated("tally", Tally)

        def work():
            rounds = 0
            while not stop.is_set():
                queue.put(rounds)
                with queue.take() as task:
                    assert task.value == rounds
                tally.call(Tally.add)
                rounds = db.incr("work/rounds").value
            return rounds

        with db.lock("held", ttl_s=HANG_S) as lock, db.view("work/") as view, db.watch(prefix="work/") as events:
            working = pool.submit(work)
            try:
                for _ in range(3):
                    purging = pool.submit(purge, cluster)
                    time.sleep(rng.uniform(0, 0.8))
                    victim = rng.choice(cluster.nodes)
                    victim.kill()
                    assert purging.result().returncode == 0 or victim.name in purging.result().stderr
                    purge(cluster)  # the others drop their logs, so the victim needs a snapshot
                    victim.start()
                    done = purge(cluster)
                    assert done.returncode == 0, done.stderr
                    assert files_with_secret(tmp_path) == []
            finally:
                stop.set()
            rounds = working.result()
            assert [next(events).value for _ in range(rounds)] == [*range(1, rounds + 1)]
            wait(lambda: view.get("work/rounds") == rounds)
            lock.check()
        assert tally.read(lambda state: state.total) == rounds
        assert (db.get(KEY).value, db.count(prefix="bulk/")) == ("current", 20_000)
        assert any("installed the snapshot" in node.log for node in cluster.nodes)
        upgrading.agreed(cluster)


def test_a_new_member_that_is_receiving_its_first_snapshot_keeps_no_secret(tmp_path):
    with Cluster(tmp_path, 1, retain=0) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        leak(db)
        for batch in range(40):
            db.call(both(*(put(f"bulk/{batch}/{number}", "x" * 100_000) for number in range(10))))
        db.snapshot()
        new = cluster.new_node()
        new.start()
        wait(lambda: "receiving the snapshot" in new.log)
        done = purge(cluster)
        assert (done.returncode, done.stdout) == (0, "purged n1, n2\n") and files_with_secret(tmp_path) == []
