"""`ddb user add --like`, and the manual's steps for rotating a token: add, switch, remove."""

import contextlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import ddb
from ddb.security.credentials import hash_token
from tests.support import processes
from tests.support.harness import Cluster, wait


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("rotation"), 3, secure=True, election_timeout=1.5) as running:
        yield running


@pytest.fixture
def user(cluster, tmp_path):
    """Run `ddb user` in `tmp_path`, by default as the administrator."""

    def run(*words, credentials=cluster.registry.directory / "admin.ddb"):
        return processes.ddb(cluster.addresses, "user", *words, cwd=tmp_path, DDB_CREDENTIALS=str(credentials))

    return run


def rights(user):
    return {one["name"]: one["allow"] for one in json.loads(user("list", "--json").stdout)["users"]}


@pytest.mark.parametrize(
    ("name", "allow", "shown"),
    [
        ("prefixes", {'a"\\:r, 🌊\n': "rw", "b/": "r", "": "r"}, "b/:r"),
        ("monitor", {"": "metrics", "ddb/queue/": "r"}, "metrics, ddb/queue/:r"),
        ("ruler", {"": "admin"}, "everything (administrator)"),
        ("powerless", {}, "nothing"),
    ],
)
def test_the_copy_has_the_same_rights_and_keeps_them(cluster, user, name, allow, shown):
    assert cluster.leader().ask(op="user_add", name=name, hash=hash_token(name), allow=allow)["ok"]
    saved, copied = user("add", f"{name}2", "--like", name).stdout.splitlines()
    assert saved == f"saved the credentials of {name}2 to {name}2.ddb"
    assert copied.startswith(f"{name}2 may use: ") and shown in copied
    assert json.loads(user("add", f"{name}3", "--like", name, "--json").stdout)["file"] == f"{name}3.ddb"
    assert user("remove", name).returncode == 0
    assert rights(user)[f"{name}2"] == allow


def test_the_copy_gets_more_rights_than_one_request_can_grant(cluster, user):
    user("add", "tenants", "--metrics")
    for start in (0, 100):
        allow = {f"tenant/{number}/": "rw" for number in range(start, start + 100)}
        assert cluster.leader().ask(op="user_allow", name="tenants", allow=allow)["ok"]
    assert user("add", "tenants2", "--like", "tenants").returncode == 0
    found = rights(user)
    assert len(found["tenants2"]) == 201 and found["tenants2"] == found["tenants"]


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["add", "new", "--like", "adm%"], "There is no user 'adm%' to copy"),
        (["add", "new", "--like", ""], "--like is empty"),
        (["add", "admin", "--like", "admin"], "choose another name"),
        (["add", "new", "--like", "admin", "--allow", "secret/:none"], "Use it alone"),
        (["add", "new", "--like", "admin", "--metrics"], "Use it alone"),
        (["allow", "admin", "--like", "admin"], "--like"),
        (["remove", "admin", "--like", "admin"], "--like"),
    ],
)
def test_a_mistake_leaves_no_user_and_no_file(user, tmp_path, words, why):
    before = rights(user)
    done = user(*words)
    assert done.returncode != 0 and why in done.stderr
    assert rights(user) == before and not list(tmp_path.iterdir())


def test_only_administrators_can_copy_rights_or_learn_who_exists(user, tmp_path):
    user("add", "plain", "--all-keys", "rw")
    known, unknown = (user("add", "new", "--like", name, credentials="plain.ddb") for name in ("admin", "nobody"))
    assert known.returncode == unknown.returncode != 0 and known.stderr == unknown.stderr
    assert "new" not in rights(user) and not (tmp_path / "new.ddb").exists()


class Instance:
    """One instance of an application, which counts under a lock and passes items through a queue until it stops."""

    def __init__(self, pool, credentials):
        self.rounds = 0
        self._stopping = threading.Event()
        self._done = pool.submit(self._run, credentials)

    def _run(self, credentials):
        with ddb.connect(credentials=credentials, exactly_once=True) as db, db.view("shop/") as view:
            while not self._stopping.is_set():
                with db.lock("shop"):
                    count = db.get("shop/count", 0)
                    view.wait(db.put("shop/count", count + 1).rev)
                db.queue("shop").put(count)
                with db.queue("shop").take():
                    db.incr("shop/taken")
                self.rounds += 1

    def serve(self):
        """Wait for 20 more rounds."""
        goal = self.rounds + 20
        wait(lambda: self.rounds >= goal or self._done.done(), 60)
        assert not self._done.done(), self._done.exception()

    def stop(self):
        """Raises the exception of a failed call."""
        self._stopping.set()
        self._done.result(60)


def test_no_call_fails_during_a_rotation(cluster, user, tmp_path):
    user("add", "shop", "--allow", "shop/:rw", "--allow", "ddb/lock/shop/:rw", "--allow", "ddb/queue/shop/:rw")
    with ThreadPoolExecutor(4) as pool, contextlib.ExitStack() as stack:

        def start(name):
            instance = Instance(pool, tmp_path / f"{name}.ddb")
            stack.callback(instance.stop)
            instance.serve()
            return instance

        old, new = [start("shop"), start("shop")], []
        assert user("add", "shop2", "--like", "shop").returncode == 0
        for instance in old:
            instance.stop()
            new.append(start("shop2"))
        assert user("remove", "shop").returncode == 0
        for instance in new:
            instance.serve()
    db = cluster.client()
    assert db["shop/count"] == db["shop/taken"] == sum(instance.rounds for instance in old + new)
    with pytest.raises(ddb.Unauthorized), ddb.connect(credentials=tmp_path / "shop.ddb") as revoked:
        revoked.get("shop/count")
