"""The files of each release, as `data/RELEASE.zip`. `python -m tests.compatibility.fixtures RELEASE` makes one.

    registry/, n1/, n2/, n3/    the data directories of a cluster that was killed with SIGKILL
    answers.json                requests, and what the release replied just before
    export.jsonl                what `ddb export` wrote
    backup.db, app.ddb          a backup and a user's credentials, if the release had them; then the cluster is secured
    consul.token                the token of the Consul gateway, if the release had one

From 5.1.0 on, the cluster also holds entries of feature level 2, the keys of recipes and of a replicated object
(recipe_data.py), and those of the Consul gateway. From 5.2.0 on, it holds entries of level 3, keys that expire, replaced
values in the history, jobs, and an object with more than JSON's types (typed_data.py). From 5.3.0 on, it holds entries
of level 4, and a queue with items in every state (queue_data.py). From 5.4.0 on, it holds entries of level 5,
tracebacks, a repair after a plain write, and the saved counts of its queues. From 5.8.0 on, the snapshots hold the
keys' versions.

The snapshots of the nodes end at different revisions, and n3 has never written one. So each node has to get another
part of the data from its log. The keys and certificates in these files protect nothing.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Any

from ddb.tools.verify.hostile_values import DEEP, KEYS, SCALARS, STRINGS
from tests.compatibility import queue_data, recipe_data, typed_data
from tests.support import releases
from tests.support.consul import Front
from tests.support.harness import Cluster, NodeServer, wait

DATA = Path(__file__).with_name("data")
DAY_S = 24 * 3600
YEAR_S = 365 * DAY_S
FIRST_PORT = 18_049  # below the ports that the system hands out, because an unpacked node dials its old neighbours
PROGRAMS = {"5.1.0": recipe_data, "5.2.0": typed_data, "5.3.0": queue_data}  # by the first release that runs each

Request = dict[str, Any]


def unpack(release: str, directory: Path) -> dict[str, Any]:
    """Put the files of `release` into `directory`. Returns its answers.json."""
    with zipfile.ZipFile(DATA / f"{release}.zip") as archive:
        archive.extractall(directory)
    for path in directory.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    answers = json.loads((directory / "answers.json").read_text(encoding="utf-8"))
    for _, reply in answers["replies"]:
        _drop_brief_leases(reply)
    answers["replies"] = [pair for pair in answers["replies"] if "lease" not in pair[0] or pair[1].get("leases") != []]
    return answers


def _drop_brief_leases(reply: Request) -> None:
    """A client may have left an unused lease of a few seconds behind, which expires while a test runs."""
    if "leases" in reply:
        reply["leases"] = [lease for lease in reply["leases"] if lease["keys"] or lease["ttl"] > 60]


def answer(node: NodeServer, request: Request) -> Request:
    """The reply of `node`, without the fields that depend on when it is asked. Keys' times are whole days."""
    reply = node.ask(10.0, **request)
    _drop_brief_leases(reply)
    for lease in reply.get("leases", ()):
        lease.pop("remaining", None)
    for one in (*reply.get("items", ()), *reply.get("changes", ())):
        for state in (one, one.get("previous") or {}):
            if "ttl" in state:
                state["ttl"] = round(state["ttl"] / DAY_S) * DAY_S
    passing = {"leader", "rev"} if request["op"] in ("scan", "history", "lease_list") else {"leader"}
    return {name: value for name, value in reply.items() if name not in passing}


def write(release: str, node: NodeServer, part: str) -> list[Request]:
    """Write some of everything under the prefix `part`. Returns the requests that a session keeps a reply to."""

    def ask(**request: Any) -> Request:
        reply = node.ask(10.0, **request)
        assert reply["ok"], reply
        return reply

    for number, value in enumerate([*STRINGS, *SCALARS, DEEP, 'long "\\' * 150, "longer\n" * 700]):
        ask(op="put", key=f"{part}/{number}/{KEYS[number % len(KEYS)]}", value=value)
    ask(op="put", key=f"{part}/changed", value="first")
    ask(op="put", key=f"{part}/changed", value="C:\\temp\\new", **{"if": {"value": "first"}})
    ask(op="put", key=f"{part}/changed", value="never", **{"if": {"value": "first"}})
    ask(op="batch", ops=[{"op": "put", "key": f"{part}/batch/{text}", "value": text} for text in STRINGS])
    ask(op="delete", key=f"{part}/batch/hi")
    kept, revoked = (ask(op="lease_grant", ttl=YEAR_S)["lease"] for _ in range(2))
    ask(op="put", key=f"{part}/leased", value=1, lease=kept)
    ask(op="put", key=f"{part}/revoked", value=1, lease=revoked)
    ask(op="lease_revoke", lease=revoked)
    in_session = [
        {"op": "incr", "key": f"{part}/leased", "by": 10**30},
        {"op": "put", "key": f"{part}/once", "value": '"once"'},
        {
            "op": "txn",
            "if": {"key": f"{part}/once", "exists": True},
            "then": [{"op": "get", "key": f"{part}/changed"}, {"op": "incr", "key": f"{part}/counter"}],
        },
    ]
    if part == "b":  # 4.0.0 and 5.0.0 do different things with these
        ask(op="put", key="b/huge", value=10**150, lease=kept)
        node.ask(10.0, op="incr", key="b/huge")
        in_session += [{"op": "incr", "key": "b/huge"}, {"op": "incr", "key": "b/changed"}]
    if release in releases.since("5.1.0"):  # level 2: a session keeps a long reply, and a range is examined once
        ask(op="put", key=f"{part}/large", value='large "\\' * 5000)
        in_range = {"prefix": f"{part}/batch/", "op": ">", "count": 0}
        assert ask(op="put", key=f"{part}/ranged", value=1, **{"if": [in_range, in_range]})["applied"]
        in_session.append({"op": "put", "key": f"{part}/large", "value": "never", "if": {"exists": False}})
    if release in releases.since("5.2.0"):
        for days in (100, 200):
            ask(op="put", key=f"{part}/expiring", value=f'"{days}" \\', ttl=days * DAY_S)
        ask(op="put", key=f"{part}/permanent", value=1, ttl=YEAR_S)
        ask(op="put", key=f"{part}/permanent", value=2)
        ask(op="batch", ops=[{"op": "put", "key": f"{part}/expired", "value": 1, "ttl": 0.01}])
        wait(lambda: not ask(op="get", key=f"{part}/expired")["found"], what="the key expires")
        in_session.append({"op": "incr", "key": f"{part}/calls", "ttl": YEAR_S})
    if release in releases.since("5.3.0"):
        ask(op="put", key=f"{part}/expiring", value='"kept" \\', keep_ttl=True)
        in_session.append({"op": "queue_put", "queue": part, "values": STRINGS})
        in_session.append({"op": "queue_get", "queue": part})
    if release in releases.since("5.4.0"):
        queue = f"{part}-repaired"
        for _ in range(3):
            ask(op="queue_put", queue=queue, value=STRINGS, delay=YEAR_S)
        assert ask(op="queue_promote", queue=queue)["promoted"] == 3
        ask(op="queue_take", queue=queue, lease=kept, attempts_max=1)
        ask(op="queue_give_back", queue=queue, number=1, lease=kept, error="failed", traceback=queue_data.NAME)
        ask(op="queue_take", queue=queue, lease=kept, attempts_max=1)
        (claim,) = ask(op="scan", prefix=f"ddb/queue/{queue}/claim/")["items"]
        ask(op="delete", key=claim["key"])
        in_session.append({"op": "queue_retry_all", "queue": queue})
    client = ask(op="session_open")["client"]
    requests = [{**request, "client": client, "seq": seq} for seq, request in enumerate(in_session, 1)]
    for request in requests:
        node.ask(10.0, **request)
    return requests


def front_of(cluster: Cluster) -> Front:
    """A Consul gateway of the secured `cluster`, not started yet."""
    assert cluster.registry
    credentials = cluster.registry.directory / "admin.ddb"
    token = cluster.directory / "consul.token"
    return Front(cluster.directory, cluster.addresses, "--credentials", credentials, "--token-file", token)


def ask_front(front: Front, method: str, target: str, body: Any = None) -> Any:
    """The JSON with which a front of `front_of` replies."""
    token = (front.directory.parent / "consul.token").read_text().strip()
    reply = front.send(method, target, body, headers={"X-Consul-Token": token})
    assert reply.status == 200, reply.text
    return json.loads(reply.body)


def run_programs(release: str, cluster: Cluster) -> dict[str, Any]:
    """Use the recipes and the Consul gateway of `release`. Returns its replies to GET, by their targets."""
    assert cluster.registry
    for program in [program for first, program in PROGRAMS.items() if release in releases.since(first)]:
        command = [sys.executable, program.__file__, cluster.addresses, cluster.registry.directory / "admin.ddb"]
        subprocess.run(command, env=releases.environment(release), check=True, timeout=120)
    front = front_of(cluster)
    releases.install(release, front)
    with front:
        session = ask_front(front, "PUT", "/v1/session/create", {"Name": recipe_data.NAME})["ID"]
        assert ask_front(front, "PUT", f"/v1/kv/lock?acquire={session}", recipe_data.NAME.encode())
        assert ask_front(front, "PUT", f"/v1/kv/bytes?flags={2**64 - 1}", b"\x00\xff")
        return {target: ask_front(front, "GET", target) for target in ("/v1/kv/?recurse", "/v1/session/list")}


def make(release: str, directory: Path) -> None:
    """Have the real `release` write its files into `directory`."""
    is_secured = release != "4.0.0"
    cluster = Cluster(directory, 3, secure=is_secured)
    assert cluster.registry
    for port, server in enumerate([cluster.registry, *cluster.nodes], FIRST_PORT):
        server.address = f"127.0.0.1:{port}"
    releases.install(release, *cluster.servers)
    with cluster:
        n1, n2, _ = cluster.nodes
        requests = []
        of_consul = run_programs(release, cluster) if release in releases.since("5.1.0") else {}
        for part, node in (("a", n1), ("b", n2)):
            requests += write(release, cluster.leader(), part)
            cluster.wait_equal()
            assert node.ask(10.0, op="snapshot")["ok"]
        assert n1.ask(10.0, op="transfer", to="n2" if cluster.leader() is n1 else "n1")["ok"]
        requests += write(release, cluster.leader(), "c")

        admin = ["--credentials", "registry/admin.ddb"] if is_secured else []
        at = ["--server", n2.address, *admin]
        if is_secured:
            releases.ddb(release, "user", "add", "app", "--allow", "a/:r", "--allow", "app/:rw", *at, cwd=directory)
            releases.ddb(release, "backup", "backup.db", *at, cwd=directory)
        releases.ddb(release, "export", "export.jsonl", *at, cwd=directory)

        changed = n1.ask(op="get", key="a/changed")
        requests += [
            {"op": "scan"},
            {"op": "history", "limit": 1000},
            {"op": "get", "key": "a/changed", "rev": changed["created"]},
            {"op": "lease_list"},
            *({"op": "lease_list", "lease": one["lease"]} for one in n1.ask(op="lease_list")["leases"]),
        ]
        if release in releases.since("5.2.0"):
            requests += [{"op": "history", "prefix": f"{part}/", "previous": True, "limit": 1000} for part in "abc"]
        replies = [[request, answer(n1, request)] for request in requests]
        last = cluster.wait_equal()
        wait(lambda: all(status["log"]["persisted"] == last for status in cluster.statuses().values()))
        answers = {"replies": replies, "statuses": cluster.statuses(), "consul": of_consul}
        for server in cluster.servers:  # all at once, so that nobody is elected meanwhile
            server.stop_signal()
    (directory / "answers.json").write_text(json.dumps(answers, indent=1), encoding="utf-8")


def main(release: str) -> None:
    """Write `data/RELEASE.zip`. The file of a release is never made again: it stands for the data that people have."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        make(release, directory)
        with zipfile.ZipFile(DATA / f"{release}.zip", "x", zipfile.ZIP_DEFLATED) as archive:
            for path in sorted(directory.rglob("*")):
                if path.is_file() and path.suffix != ".out" and path.name != "ballast":
                    archive.write(path, path.relative_to(directory))


if __name__ == "__main__":
    main(*sys.argv[1:])
