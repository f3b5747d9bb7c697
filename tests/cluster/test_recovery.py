"""The commands of docs/recovery.md bring data back: from a backup, and from the one node that is left."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.harness import Cluster, NodeServer, ask, wait
from tests.support.processes import REPOSITORY, environment, run
from tests.support.systemd import command_of, unit

GUIDE = "".join((REPOSITORY / "docs" / page).read_text(encoding="utf-8") for page in ("backup.md", "recovery.md"))
HOSTILE = {'"\\\n': "\x00\u2028", "😀": [10**30, {"": None}], "a": "", "b/ ": -0.5}


def give_away(directory: Path) -> int:
    """Let another user own the directory, if this is root. Returns the owner."""
    owner = os.geteuid() or 65534
    os.chown(directory, owner, -1)
    return owner


@pytest.mark.slow
def test_the_documented_commands_bring_the_data_back(tmp_path: Path) -> None:
    # test_guide.py follows the numbered steps. Here, their main commands meet hostile data and mistakes.
    shown = r"^ +(?:host1\$ )?(?:echo no \| )?((?:sqlite3|ddb restore|ddb node --data-dir|ddb recover) .*)(?<!--yes)$"
    commands = iter(re.findall(shown, GUIDE, re.MULTILINE))
    backups = tmp_path / "backups"
    backups.mkdir()

    def next_command(node: NodeServer | None = None) -> list[str]:
        """The next words after `ddb` that the guide shows, with the paths of this test."""
        text = next(commands).replace("/var/backups/ddb/1.db", str(next(backups.iterdir())))
        return shlex.split(text.replace("/var/lib/ddb", str(node and node.directory)))[1:]

    def restarted_empty(*nodes: NodeServer) -> None:
        for node in nodes:
            node.wipe()
            node.start()

    def end(*nodes: NodeServer) -> None:
        """Kill these nodes, and tell the registry that they are gone: it would take no new cluster for a minute."""
        ids = {node.status()["id"] for node in nodes}
        for node in nodes:
            node.kill()
        for id in ids:
            assert cluster.registry is not None and cluster.registry.ask(op="unregister", id=id)["ok"]

    def agree(node: NodeServer) -> None:
        """Let the registry serve the node's new cluster, and wait until it does: old members may come back then."""
        registry, said = cluster.registry, node.status()
        assert registry is not None and registry.ask(op="invite", cluster_of=said["id"])["ok"]
        wait(
            lambda: registry.ask(op="status")["cluster"] == said["cluster"], what="the registry serves the new cluster"
        )

    with Cluster(tmp_path, 3, secure=True) as cluster:
        assert cluster.registry is not None
        credentials = str(cluster.registry.directory / "admin.ddb")
        n1, n2, n3 = cluster.nodes
        db = cluster.client()
        for key, value in HOSTILE.items():
            db.put(key, value)
        words, _ = command_of(
            unit("backup", REPOSITORY / "bin/ddb", tmp_path).replace("/var/backups/ddb", str(backups))
        )
        path = f"{REPOSITORY / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        subprocess.run(words, env=environment(PATH=path, DDB_CREDENTIALS=credentials), check=True, timeout=30)
        (file,) = backups.iterdir()
        with closing(sqlite3.connect(file)) as opened:
            assert len(opened.execute(next_command()[1]).fetchall()) == len(HOSTILE)
        told = db.put("a", "a mistake").rev

        assert run("ddb.tools.cli.main", *next_command(), cwd=tmp_path).returncode == 0
        trial = NodeServer("trial", tmp_path / "trial")
        assert next_command()[:3] == ["node", "--data-dir", "trial"]
        trial.start()
        wait(lambda: ask(trial.socket, op="get", key="a")["value"] == "", what="the trial node serves")
        assert "only its Unix socket" in ask(trial.address, op="get", key="a")["message"]
        trial.kill()

        end(n1, n2, n3)
        shutil.rmtree(n1.directory)
        n1.directory.mkdir()
        owner = give_away(n1.directory)
        restored = run("ddb.tools.cli.main", *next_command(n1))
        assert restored.returncode == 0, restored.stderr
        assert {path.stat().st_uid for path in n1.directory.rglob("*")} == {owner}
        assert "--join" in n1.arguments()  # its certificate is gone, too
        n1.start()
        wait(lambda: n1.ask(op="count")["ok"], what="the restored node serves")
        agree(n1)
        restarted_empty(n2, n3)
        cluster.wait_ready()
        assert {item.key: item.value for item in db.scan()} == HOSTILE
        told, before = db.put("a", "after").rev, told
        assert told > before + 1_000_000
        cluster.wait_equal()

        n1.kill()
        needless = run("ddb.tools.cli.main", "recover", "--yes", "--data-dir", str(n1.directory))
        assert needless.returncode == 1 and b"The cluster has a majority" in needless.stderr
        n1.start()
        end(n1, n2)
        command = next_command(n3)
        in_use = run("ddb.tools.cli.main", *command)
        assert in_use.returncode == 1 and b"in use" in in_use.stderr
        end(n3)
        owner = give_away(n3.directory)
        refused = run("ddb.tools.cli.main", *command, stdin=b"n\n")
        assert (n3.directory / "identity.json").stat().st_uid == owner
        assert refused.returncode == 1 and b"The voters were n1, n2, n3." in refused.stdout
        assert refused.stdout.endswith(b"Nothing was changed.\n")
        assert run("ddb.tools.cli.main", *command, stdin=b"y\n").returncode == 0
        assert "--join" not in n3.arguments()
        n3.start()
        wait(lambda: n3.ask(op="count")["ok"], what="the recovered node serves")
        agree(n3)
        n1.spawn()
        restarted_empty(n2)
        wait(lambda: len(n3.status()["members"]) == 2, what="n2 joins")
        assert n1.wait_ended() == 3 and "has been replaced" in n1.log, "it would take writes that nobody finds again"
        assert {member["name"] for member in n3.status()["members"]} == {"n2", "n3"}
        assert db.put("a", "").rev > told + 1_000_000
        assert n2.ask(op="get", key="😀")["value"] == HOSTILE["😀"]
    assert next(commands, None) is None
