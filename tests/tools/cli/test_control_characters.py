"""No command lets a control character in a name reach the terminal."""

import json
import logging
import os
import pty
import re
import select
import shlex
import signal
import subprocess
import sys
import tty

import pytest

from ddb.tools.cli import console
from ddb.tools.cli.arguments import COMMANDS, find
from ddb.tools.cli.progress import Progress
from tests.support.harness import Cluster, wait
from tests.support.processes import DDB, Forked, ddb, environment
from tests.support.proving import few

# It has one of ddb's own colours, and each kind of control character. A Q stands before each, to tell them from ddb's.
NAME = "Q\x1b[31mQ\x07Q\rQ\nQ\tQ\x7fQ\x9bQ\u202e"
LEAK = re.compile(r"Q\x1b\[31m|Q[\r\n\t]Q|[\x07\x7f\x9b\u202e]")
# In these lines, % stands for NAME, and #1 for a revision at which the key NAME was put. A line that ends with * is also
# run with each format. After `|` stands the text at which the test stops the command.
LINES = {
    "put": ["%/put 1 *", "% 1 --if-absent *", "k --file %.missing"],
    "get": ["% %/missing *"],
    "del": ["%/missing *", "--prefix %/deleted"],
    "scan": ["% *", "% --keys-only *"],
    "count": ["%"],
    "incr": ["%/number *", "%"],
    "txn": ["%.txn *", "%.missing"],
    "watch": ["% --from #1 --limit 1 *", "% --from #1 --limit 1 --exec %.missing"],
    "history": ["% *", "% --diff"],
    "diff": ["#0 #1 *"],
    "undo": ["#1 --dry-run *"],
    "revert": ["% --to #1 *", "%/missing --to #1", "--prefix % --to #0 --dry-run *"],
    "purge": ["%/missing", "%"],
    "lock": ["% --wait 0", "%2 -- %.missing", "%3 -o csv | Q"],
    "elect": ["% --observe --limit 1 *", "% --wait 0"],
    "lease": ["list", "revoke %"],
    "locks": ["*", "free %freed --yes"],
    "once": ["*", "% *", "%2 --every 1d -- %.missing"],
    "queue": [
        "*",
        "show % *",
        "show % 1 *",
        "put %2 1",
        "work %2 --limit 1 -- false",
        "clear %2 --yes",
        "retry % 9",
        "drop % 9",
    ],
    "export": ["- --prefix %", "%.csv --prefix %", "%.csv"],
    "import": ["%.jsonl --dry-run", "%.jsonl --into %", "%.txn --format csv"],
    "mirror": ["SERVER %/put --into copy% --once", "%"],
    "consul": ["--port 0 --node % --token-file %.token | listening"],
    "backup": ["%.copy --force *"],
    "restore": ["%.backup --data-dir %.restored", "%.txn --data-dir %.none"],
    "recover": ["--data-dir %.none --yes"],
    "up": ["--nodes 1 --port 0 --secure --data-dir %.up | Ctrl-C stops"],
    "status": ["*", "--server ./%.sock,./%.missing.sock *"],
    "members": [""],
    "ping": [""],
    "transfer": ["%"],
    "promote": ["%"],
    "remove": ["% --yes"],
    "upgrade": [""],
    "snapshot": [""],
    "log": ["--from #1 --limit 1 *"],
    "doctor": ["*"],
    "invite": ["--data-dir REGISTRY --cluster-of %%%"],
    "user": ["add ada --allow %:r --file %.ddb", "allow ada --allow %2:r *", "list *", "remove %"],
    "secure": [""],
    "bench": ["--seconds 0.5 --clients 1 --keys 1"],
    "verify": ["--seconds 0.1 --html %.html", "--mix %=1"],
    "sim": ["--faults %"],
    "shell": ["| Ctrl-C to stop"],
    "completion": ["keys Q", "bash 'ddb get Q'"],
    # A server's log keeps line feeds, so ~ stands for NAME without line breaks.
    "node": ["--port 0 --data-dir script/~"],
    "registry": ["--port 0 --secure --data-dir ~.registry | --join"],
}
ONE_LINE = NAME.replace("\n", "").replace("\r", "")
SCRIPT = f"help\nincr '{ONE_LINE}'\n\\watch 1 get '{ONE_LINE}'\n"


class Scene:
    """A secured cluster and a directory, in which everything is called NAME."""

    def __init__(self, cluster, client):
        self.directory = cluster.directory
        self.server = str(cluster.nodes[0].socket)
        for key in (ONE_LINE, f"{NAME}/deleted", NAME):
            rev = client.put(key, "text").rev
        self._words = {"#0": rev - 1, "#1": rev, "SERVER": self.server, "REGISTRY": cluster.registry.directory}
        self._holds = [client.lock(name, 3600, value=NAME) for name in (NAME, f"{NAME}freed")]
        self._holds.append(client.election(NAME, 3600, value=NAME))
        assert all(one.acquire() for one in self._holds)
        (self.directory / f"{NAME}.txn").write_text(json.dumps({"then": [{"op": "get", "key": NAME}]}))
        (self.directory / f"{NAME}.jsonl").write_text(json.dumps({"key": NAME, "value": 1}))
        (self.directory / "script").write_text(SCRIPT, encoding="utf-8")
        (self.directory / f"{NAME}.sock").symlink_to(self.server)
        self.piped("queue put % 1")
        self.piped("queue work % --limit 1 --attempts-max 1 -- false")
        self.piped("once % --every 1w -- false")
        self.piped("backup %.backup")

    def words(self, line):
        return [
            str(self._words.get(word, word.replace("%", NAME).replace("~", ONE_LINE))) for word in shlex.split(line)
        ]

    def piped(self, line, **options):
        return ddb(self.server, "--timeout", "60", *self.words(line), cwd=self.directory, **options)

    def at_terminal(self, line, stop_at=""):
        """All that the command writes to its terminal."""
        ours, theirs = pty.openpty()
        tty.setraw(theirs)
        seen = bytearray()
        env = environment(DDB_SERVER=self.server, TERM="xterm", NO_COLOR="")

        def has_ended():
            code = process.poll()
            while select.select([ours], [], [], 0)[0]:
                seen.extend(os.read(ours, 1 << 16))
            return code is not None

        with open(ours), open(theirs), open(self.directory / "script") as script:
            command = [*DDB, *self.words(line)]
            start = subprocess.Popen if line.startswith("node") else Forked  # a fork would lose its last log lines
            process = start(command, cwd=self.directory, env=env, stdin=script, stdout=theirs, stderr=theirs)
            try:
                if stop_at:
                    wait(lambda: has_ended() or stop_at.encode() in seen, what=line)
                    assert stop_at.encode() in seen
                    process.send_signal(signal.SIGTERM)
                wait(has_ended, what=line)
            finally:
                process.kill()
                process.wait()
        return seen.decode()


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("names"), 1, secure=True) as cluster, cluster.client() as client:
        yield Scene(cluster, client)


@pytest.mark.slow
@pytest.mark.ci_cases(8)
@pytest.mark.parametrize("name", few([*COMMANDS, "node", "registry"]))
def test_no_control_character_in_a_name_reaches_the_terminal(scene, name):
    for entry in [*LINES[name], "--%"]:
        line, _, stop_at = entry.partition("| ")
        formats = ["--json", *(f"-o {one}" for one in find(name).formats)] if line.endswith("*") else []
        for options in ["", *formats]:
            shown = scene.at_terminal(f"{name} {line.removesuffix('*')} {options}", stop_at)
            assert shown and not LEAK.search(shown) and "Traceback" not in shown, (entry, options, shown)
            assert not re.search(r"(?<![Q\\])\\u00(0a|09|1b)", shown), f"ddb's own layout is escaped: {shown}"


def test_each_command_has_lines_that_print_each_kind_of_name_that_it_knows():
    assert [name for name in COMMANDS if not LINES.get(name)] == []


def test_the_warnings_of_the_client_and_the_progress_line_are_escaped_too(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    console.use_utf8()
    logging.lastResort.handle(logging.makeLogRecord({"msg": NAME}))
    Progress(sys.stderr).show(NAME)
    assert capsys.readouterr().err.count(r"Q\u001b[31m") == 2


@pytest.mark.slow
def test_a_pipe_gets_names_unchanged(scene):
    assert scene.piped("scan % --keys-only --limit 1 -o raw").stdout == f"{NAME}\n"
    assert NAME in scene.piped("get % -o csv").stdout
    assert json.dumps(NAME, ensure_ascii=False) in scene.piped("get % --json").stdout


def test_escaping_for_a_terminal_preserves_json_values_and_export_checksums(scene):
    assert json.loads(scene.at_terminal("get % --json --timeout 60"))["key"] == NAME
    lines = re.findall(r'\{".*\n', scene.at_terminal("export - --prefix % --timeout 60"))
    done = scene.piped("import - --dry-run", stdin="".join(lines).encode())
    assert done.returncode == 0 and "ddb export" in done.stderr and "checksum" not in done.stderr


def test_ordinary_names_and_single_values_are_not_escaped_on_a_terminal(scene):
    key = "Zoë\xa0👩\u200d🔬"
    scene.piped(f"put '{key}' 'a\n\tb'")
    assert scene.at_terminal("scan Zoë --keys-only -o raw --timeout 60") == f"{key}\n"
    assert scene.at_terminal(f"get '{key}' --timeout 60") == "a\n\tb\n"


def test_a_command_suggested_by_doctor_can_be_pasted_despite_escaping(scene):
    word = re.search(" -m ddb queue show (.*?)`", scene.at_terminal("doctor --timeout 60"))[1]
    assert subprocess.check_output(["bash", "-c", f"printf %s {word}"]).decode() == NAME
