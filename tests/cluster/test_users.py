"""Users of a secured cluster: what each may do, in every dialect, at every node, and when that ends."""

from __future__ import annotations

import asyncio
import json
import socket
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ddb
from ddb import aio
from ddb.errors import Forbidden, Unauthorized, Unreachable
from ddb.security.certificates import Authority
from ddb.security.credentials import Credentials, hash_token
from ddb.tools.cli.main import main
from tests.support import processes
from tests.support.harness import Cluster, Server
from tests.support.operations import Given, table
from tests.support.proving import few
from tests.support.raw_connection import Talk, http, line, words
from tests.support.rights import FOR_ALL, FOR_READERS, FOR_USERS, FOR_WRITERS

RIGHTS = {
    "nobody": FOR_ALL,
    "stranger": FOR_ALL,
    "monitor": FOR_USERS | {"metrics"},
    "reader": FOR_READERS,
    "writer": FOR_WRITERS,
    "ruler": {row.op for row in table(Given())},
}
ALLOW = {
    "monitor": {"": "metrics"},
    "reader": {"p/": "r", "ddb/queue/p": "r"},
    "writer": {"p/": "rw", "ddb/queue/p": "rw"},
    "ruler": {"": "admin"},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("users")
    with Cluster(directory, 3, secure=True, retain=0, election_timeout=1.5) as running:
        for name, allow in ALLOW.items():
            request = {"op": "user_add", "name": name, "hash": hash_token(name), "allow": allow}
            assert running.nodes[0].ask(**request)["ok"]
        yield running


def admin(cluster: Cluster) -> Credentials:
    """The first administrator's credentials."""
    assert cluster.registry
    return Credentials.load(cluster.registry.directory / "admin.ddb")


# --------------------------------------------------------- what they may do


def by_frames(talk: Talk, token: str, request: dict[str, Any]) -> Any:
    return talk.ask(**request)


def by_lines(talk: Talk, token: str, request: dict[str, Any]) -> Any:
    return json.loads(talk.send(line(request)).line())


def by_words(talk: Talk, token: str, request: dict[str, Any]) -> Any:
    is_special = request["op"] in ("help", "peer")  # one answers with text, and the other has no fields in words
    return json.loads(talk.send(line(request) if is_special else words(request)).line())


def by_http(talk: Talk, token: str, request: dict[str, Any]) -> Any:
    headers = {"authorization": f"Bearer {token}"} if token else {}
    return talk.send(http("POST", "/rpc", json.dumps(request).encode(), **headers)).response("POST").json


Ask = Callable[[Talk, str, dict[str, Any]], Any]
DIALECTS: dict[str, Ask] = {"frames": by_frames, "lines": by_lines, "words": by_words, "HTTP": by_http}


def connect(cluster: Cluster, node: Server, ask: Ask, user: str) -> Talk:
    """An encrypted connection, on which the `user` has said who it is."""
    talk = Talk(node.address)
    talk.socket = admin(cluster).context().wrap_socket(talk.socket, server_hostname=node.host)
    if user != "nobody" and ask is not by_http:
        reply = ask(talk, user, {"op": "auth", "token": user})
        assert reply["ok"] is (user in ALLOW) and reply.get("error") in (None, "unauthorized")
    return talk


def check(cluster: Cluster, node: Server, ask: Ask) -> None:
    """All users ask `node` for one request of each operation."""
    rows = {row.op: row for row in reversed(table(Given("p/", cluster.leader().name)))}
    for user, allowed in RIGHTS.items():
        talk = connect(cluster, node, ask, user)
        for op, row in rows.items():
            if user == "ruler" and op in ("transfer", "member_remove"):
                continue  # the table of all operations has them
            reply = ask(talk, "" if user == "nobody" else user, {"op": op, **row.fields})
            refusal = reply.get("error") if reply.get("error") in ("unauthorized", "forbidden") else None
            wanted = None if op in allowed else "forbidden" if user in ALLOW else "unauthorized"
            assert refusal == wanted, (user, op, reply)
            if op in ("watch", "peer"):  # they take the connection over
                talk.socket.close()
                talk = connect(cluster, node, ask, user)
        talk.socket.close()


@pytest.mark.parametrize(("dialect", "role"), few([(one, role) for role in ("follower", "leader") for one in DIALECTS]))
def test_users_may_do_what_their_rights_allow(cluster: Cluster, dialect: str, role: str) -> None:
    check(cluster, cluster.leader() if role == "leader" else cluster.followers()[0], DIALECTS[dialect])


def test_a_cached_listing_shows_a_user_only_the_keys_that_it_may_read(cluster: Cluster) -> None:
    node = cluster.leader()
    for key in ("o-secret", "p/listed", "q-secret"):
        assert node.ask(op="put", key=key, value=1)["ok"]
    with connect(cluster, node, by_frames, "reader") as talk:
        uncached = talk.ask(op="txn", then=[{"op": "scan", "prefix": "p/"}])["results"][0]["items"]
        for _ in range(3):
            assert "q-secret" in [item["key"] for item in node.ask(op="scan")["items"]]
            assert talk.ask(op="scan", prefix="p/")["items"] == uncached
            assert talk.ask(op="scan")["error"] == "forbidden"


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_write_that_is_forbidden_does_not_go_into_the_log(cluster: Cluster, role: str) -> None:
    node = cluster.leader() if role == "leader" else cluster.followers()[0]
    last = cluster.leader().status()["log"]["last"]
    with connect(cluster, node, by_frames, "writer") as talk:
        assert talk.ask(op="put", key="other", value=1)["error"] == "forbidden"
        assert talk.ask(op="delete_range", prefix="other")["error"] == "forbidden"
        assert cluster.leader().status()["log"]["last"] == last
        assert talk.ask(op="put", key="p/large", value="x" * 100_000)["rev"] == last + 1


def test_a_user_without_permission_cannot_take_read_or_watch_queue_items(cluster: Cluster) -> None:
    assert cluster.leader().ask(op="queue_put", queue="secret", value=1)["ok"]
    with connect(cluster, cluster.followers()[0], by_frames, "writer") as talk:
        lease = talk.ask(op="lease_grant", ttl=60)["lease"]
        assert talk.ask(op="queue_take", queue="secret", lease=lease)["error"] == "forbidden"
        assert talk.ask(op="queue_get", queue="secret")["error"] == "forbidden"
        assert talk.ask(op="scan", prefix="ddb/queue/secret/")["error"] == "forbidden"
        assert talk.ask(op="watch", queue="secret")["error"] == "forbidden"
        assert talk.ask(op="lease_revoke", lease=lease)["deleted"] == 0


@pytest.mark.slow
def test_rights_are_the_same_after_a_restart_and_from_a_snapshot(cluster: Cluster) -> None:
    for node in cluster.nodes:
        assert node.ask(op="snapshot")["ok"]
    for node in cluster.nodes:
        node.kill()
    cluster.start_nodes()
    cluster.wait_ready()
    check(cluster, cluster.followers()[0], by_frames)
    leader = cluster.leader()
    assert leader.ask(op="snapshot")["ok"]
    cluster.wait(lambda: leader.status()["log"]["first"] > 1, what="the log is compacted")
    newcomer = cluster.new_node()
    newcomer.start()
    cluster.wait(lambda: "installed the snapshot" in newcomer.log, what="the newcomer has a snapshot")
    cluster.wait_equal()
    check(cluster, newcomer, by_frames)


# ------------------------------------------------------------ when that ends


def user(cluster: Cluster, directory: Path, name: str, *allow: str) -> Path:
    """Add a user on the command line. Returns the file with its credentials."""
    path = directory / f"{name}.ddb"
    options = [word for right in allow for word in ("--allow", right)]
    done = command(cluster, "add", name, "--file", str(path), *options)
    assert done == f"saved the credentials of {name} to {path}\n"
    return path


def command(cluster: Cluster, *words: str) -> str:
    """The output of `ddb user` for the administrator."""
    assert cluster.registry
    done = processes.ddb(
        cluster.leader().address, "user", *words, DDB_CREDENTIALS=str(cluster.registry.directory / "admin.ddb")
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.release
def test_permission_on_a_single_lock_is_enough_for_waiters_to_acquire_it_in_turn(
    cluster: Cluster, tmp_path: Path
) -> None:
    path = user(cluster, tmp_path, "turns", "ddb/lock/turns/:rw", "ddb/semaphore/turns/:rw")
    tokens: list[int] = []

    async def take_turns(lock: aio.Semaphore) -> None:
        for _ in range(5):
            async with lock:
                tokens.append(lock.token)

    async def work() -> None:
        async with aio.connect(cluster.addresses, credentials=path, timeout_s=60) as db:
            for lock in (db.lock("turns", 600), db.semaphore("turns", 1, 600)):
                await asyncio.gather(*(take_turns(lock) for _ in range(3)))

    asyncio.run(work())
    assert len(tokens) == 30 and tokens == sorted(set(tokens))
    assert not cluster.client(credentials=path).leases()


def test_revoking_a_permission_takes_effect_on_every_node_including_open_watches(
    cluster: Cluster, tmp_path: Path
) -> None:
    path = user(cluster, tmp_path, "app", "jobs/:rw", 'con"fig/:r', "ddb/lock/backup/:rw")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    clients = [cluster.client(place, credentials=path, discover=False) for place in range(3)]
    for client in clients:
        assert client.put("jobs/🐬", 10**30).applied and client.get('con"fig/') is None
        with pytest.raises(Forbidden, match="You may not write the key"):
            client.put('con"fig/', 1)
        with client.lock("backup", wait_s=30.0):
            pass
    watches = [client.watch(prefix="jobs/") for client in clients]
    lease = clients[0].lease(3600)
    clients[0].put("jobs/lease", 1, lease=lease)
    assert command(cluster, "allow", "app", "--allow", "jobs/:none") == 'app may use: con"fig/:r, ddb/lock/backup/:rw\n'
    for client, watch in zip(clients, watches, strict=True):
        with pytest.raises(Forbidden):
            client.put("jobs/🐬", 1)
        with pytest.raises(Forbidden):
            client.get("jobs/🐬")
        with pytest.raises(Forbidden):
            while watch.wait(10.0) is not None:
                pass
    with pytest.raises(Exception, match="There is no lease"):
        clients[0].lease_keepalive(lease.id)
    command(cluster, "remove", "app")
    for client in clients:
        with pytest.raises(Unauthorized):
            client.get('con"fig/')


@pytest.mark.slow
@pytest.mark.parametrize("right", few([["--allow", "low/:rw"], ["--metrics"]]))
def test_doctor_runs_only_the_checks_that_the_user_has_permission_for(
    cluster: Cluster, tmp_path: Path, right: list[str]
) -> None:
    file = str(tmp_path / "low.ddb")
    command(cluster, "add", "low", "--file", file, *right)
    found = processes.ddb(cluster.nodes[0].address, "doctor", DDB_CREDENTIALS=file)
    assert (found.returncode, found.stderr) == (1, "") and found.stdout.count("an administrator's credentials.") == 1
    assert "metrics are unavailable" not in found.stdout and "has a record of a backup" in found.stdout
    with ddb.connect(cluster.nodes[0].address, credentials=file) as client, pytest.raises(Forbidden):
        client.call({"op": "health", "timeline": True})
    command(cluster, "remove", "low")


def test_adding_a_user_twice_never_advises_deleting_the_only_token(cluster: Cluster, tmp_path: Path) -> None:
    file, admin = tmp_path / "app.ddb", str(cluster.registry.directory / "admin.ddb")
    command(cluster, "add", "twice", "--file", str(file), "--metrics")
    saved = file.read_bytes()
    for name, advice in (("twice", "So does the user twice. Keep the file"), ("other", "choose another file")):
        words = ("user", "add", name, "--metrics", "--file", str(file))
        again = processes.ddb(cluster.nodes[0].address, *words, DDB_CREDENTIALS=admin)
        assert again.returncode == 2 and advice in again.stderr and file.read_bytes() == saved
    command(cluster, "remove", "twice")


def test_the_command_refuses_a_limit_that_would_have_no_effect(cluster: Cluster, tmp_path: Path, capsys) -> None:
    file = tmp_path / "limited.ddb"
    words = ["--server", cluster.leader().address, "--credentials", str(cluster.registry.directory / "admin.ddb")]
    for typed, said in (
        (f"add limited --file {file} --allow c/:r --allow c/secret/:none", "has r on 'c/'"),
        (f"add limited --file {file} --all-keys rw --allow c/prod/:r", "has rw on all keys"),
        (f"add limited --file {file} --allow c/:none --allow c/:r", "two different rights"),
        (f"add limited --file {file} --allow :rw", "use --all-keys rw"),
        (f"add limited --file {file} --allow c/:r,c/secret/:none", "repeat --allow"),
        ("allow ruler --allow c/:none", "is an administrator"),
    ):
        assert main([*words, "user", *typed.split()]) != 0 and said in capsys.readouterr().err and not file.exists()
    for typed, rights, mentions_purge in (
        (f"add limited --file {file} --allow c/prod/:r --allow d/:r", "", False),
        ("allow limited --allow c/:rw", "may use: c/:rw, d/:r\n", True),
        ("allow limited --allow c/a/:rw", "may use: c/:rw, c/a/:rw, d/:r\n", False),
        ("allow limited --allow c/:r", "may use: c/:r, c/a/:r, c/prod/:r, d/:r\n", False),
        ("allow limited --allow c/:none --allow d/:rw", "may use: d/:rw\n", False),
        ("allow limited --all-keys r", "may use: all keys (r), d/:rw\n", True),
        ("allow limited --all-keys none", "may use: nothing\n", False),
        ("remove limited", "", False),
    ):
        assert main([*words, "user", *typed.split()]) == 0
        out, err = capsys.readouterr()
        assert out.endswith(rights) and ("ddb purge" in err) == mentions_purge


# ------------------------------------------------------------------ clients


def by_blocking(servers: Any, credentials: Any, large: str, unreachable_s: float = 30.0) -> list[Any]:
    """The things that a client gets: a large value, a pipeline's results, and what a watch told."""
    with ddb.connect(servers, credentials=credentials, unreachable_s=unreachable_s) as db:
        db.ping()
        with db.watch(prefix="both/") as watch:
            db.put("both/large", large)
            with db.pipeline() as pipe:
                found = [pipe.get("both/large"), pipe.incr("both/n")]
            return [found[0].result.value, found[1].result.value, next(watch).value]


def by_asyncio(servers: Any, credentials: Any, large: str, unreachable_s: float = 30.0) -> list[Any]:
    async def work() -> list[Any]:
        async with aio.connect(servers, credentials=credentials, unreachable_s=unreachable_s) as db:
            await db.ping()
            async with db.watch(prefix="both/") as watch:
                await db.put("both/large", large)
                async with db.pipeline() as pipe:
                    found = [pipe.get("both/large"), pipe.incr("both/n")]
                return [found[0].result.value, found[1].result.value, (await anext(watch)).value]

    return asyncio.run(work())


@pytest.mark.slow
@pytest.mark.parametrize("use", [by_blocking, by_asyncio])
def test_the_blocking_and_asyncio_clients_both_authenticate(
    cluster: Cluster, use: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cluster.registry
    admins, large = cluster.registry.directory / "admin.ddb", '"\\\0🐬' * 30_000
    known = admin(cluster)
    node = cluster.nodes[0]
    cluster.nodes[0].ask(op="delete", key="both/n")
    assert use(None, admins, large) == [large, 1, large]  # the registry says where the nodes are
    assert use(node.address, known, large) == [large, 2, large]
    monkeypatch.chdir(node.directory)
    assert use("./ddb.sock", None, large) == [large, 3, large]
    monkeypatch.setenv("DDB_CREDENTIALS", str(admins))
    assert use(None, None, large) == [large, 4, large]
    monkeypatch.delenv("DDB_CREDENTIALS")
    refusals = [
        (None, Unauthorized, "--credentials"),
        (Credentials((), known.authority, "wrong"), Unauthorized, "invalid or was revoked"),
        (Credentials((), Authority.new().certificate, known.token), Unreachable, "not from the authority"),
    ]
    for credentials, error, why in refusals:
        with pytest.raises(error, match=why):
            use(node.address, credentials, large, 0.0 if error is Unreachable else 30.0)


def test_a_client_does_not_send_its_token_to_a_server_without_tls(cluster: Cluster) -> None:
    received: list[bytes] = []

    def serve() -> None:
        connection, _ = listener.accept()
        with connection:
            received.append(connection.recv(1 << 16))
            connection.sendall(b"This port speaks frames\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = threading.Thread(target=serve)
        serving.start()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with (
            ddb.connect(address, credentials=admin(cluster), unreachable_s=0) as client,
            pytest.raises(Unreachable, match="does not speak TLS"),
        ):
            client.get("a")
        serving.join()
    assert received[0][0] == 0x16 and admin(cluster).token.encode() not in received[0]


def test_a_worker_can_wait_for_a_queue_item_over_http(cluster: Cluster) -> None:
    assert cluster.leader().ask(op="queue_put", queue="p5", value=1)["ok"]
    with connect(cluster, cluster.followers()[0], by_http, "writer") as talk:
        talk.send(http("GET", "/watch?queue=p5", authorization="Bearer writer"))
        assert any(b"event: free" in talk.line() for _ in range(30))


def test_revoking_lock_permissions_warns_that_a_lock_holder_may_keep_running(cluster: Cluster, capsys) -> None:
    assert cluster.registry
    words = ["--server", cluster.leader().address, "--credentials", str(cluster.registry.directory / "admin.ddb")]
    allow = {"ddb/lock/": "rw", "ddb/queue/": "rw", "plain/": "rw"}
    assert cluster.leader().ask(op="user_add", name="holder", hash=hash_token("holder"), allow=allow)["ok"]
    for change, is_said in (
        ("allow holder --allow plain/:none --allow ddb/once/:r", False),
        ("allow holder --allow ddb/lock/:r", True),
        ("remove holder", True),
    ):
        assert main([*words, "user", *change.split()]) == 0
        assert ("keeps running" in capsys.readouterr().err) == is_said


def test_status_without_credentials_does_not_claim_that_no_server_answered(cluster: Cluster, capsys) -> None:
    assert main(["status", "--server", cluster.leader().address, "--timeout", "30"]) == 5
    assert capsys.readouterr().err.startswith("ddb: This server takes only encrypted connections")


def test_the_list_of_locks_has_only_those_that_a_user_may_read(cluster: Cluster, tmp_path: Path, capsys) -> None:
    assert cluster.registry
    server, root = cluster.leader().address, cluster.registry.directory / "admin.ddb"
    allow = {"ddb/lock/mine": "rw", "ddb/lock/seen/": "r"}
    assert cluster.leader().ask(op="user_add", name="lister", hash=hash_token("lister"), allow=allow)["ok"]
    (tmp_path / "lister").write_text(root.read_text().replace(admin(cluster).token, "lister"))
    words = ["--server", server, "--credentials", str(tmp_path / "lister"), "locks"]
    with ddb.connect(server, credentials=root) as db:
        assert all(db.lock(name).acquire() for name in ("mine too", "seen", "secret"))
        assert main([*words, "--json"]) == 0
        assert [one["name"] for one in json.loads(capsys.readouterr().out)["locks"]] == ["mine too", "seen"]
        assert [main([*words, "free", name, "--yes"]) == 0 for name in ("mine too", "seen")] == [True, False]
    assert cluster.leader().ask(op="user_remove", name="lister")["ok"]


@pytest.mark.slow
def test_write_permission_on_queue_items_is_enough_to_import_them(cluster: Cluster, tmp_path: Path) -> None:
    path = user(cluster, tmp_path, "importer", "ddb/queue/imported/item/:rw")
    file = tmp_path / "items.jsonl"
    for name, code in ("imported", 0), ("another", 1):
        file.write_text(json.dumps({"key": f"ddb/queue/{name}/item/64{1:014x}", "value": '"🌊"'}) + "\n")
        assert processes.ddb(cluster.addresses, "import", str(file), DDB_CREDENTIALS=str(path)).returncode == code
    assert cluster.client().queue("imported").get(wait_s=0) == '"🌊"'


@pytest.mark.slow
def test_a_queue_refuses_a_user_with_rights_to_only_some_of_its_keys(cluster: Cluster, tmp_path: Path) -> None:
    path = user(cluster, tmp_path, "partial", "ddb/queue/partial/item/:rw")
    with ddb.connect(cluster.addresses, credentials=path) as db, pytest.raises(ddb.errors.Forbidden, match="partial"):
        db.queue("partial").put("🌊")
    assert cluster.client().queue("partial").size() == 0
