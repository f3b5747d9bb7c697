"""A command goes on with the code that it started with, however ddb is replaced, and no job starts without its guard."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen
from zipfile import ZipFile

import pytest

from tests.support.guarded_job import JOB, runs, started
from tests.support.harness import wait
from tests.support.processes import REPOSITORY, environment
from tests.support.pyz import build
from tests.support.timeouts import HANG_S

OTHER_CODE = "raise SystemExit('the other version was imported')"


class Installed:
    """ddb in `home`, as a file or a package. `how` says what `replace` does to it."""

    def __init__(self, home, built, how):
        self.home, self.built, self.how = home, built, how
        if how.startswith("file"):
            self.path = Path(shutil.copy(built, home))
        else:
            self.path = shutil.copytree(REPOSITORY / "ddb", home / "site" / "ddb").parent

    @contextlib.contextmanager
    def running(self, *words):
        if words[0] != "-c":
            words = (self.path.name, *words) if self.path.is_file() else ("-m", "ddb", *words)
        env = {"PATH": os.environ["PATH"], "HOME": self.home, "TMPDIR": self.home, "PYTHONPATH": self.path}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "start_new_session": True}
        with subprocess.Popen(
            [sys.executable, "-S", *words], cwd=self.home, env={**env, "DDB_BALLAST": "1"}, **pipes
        ) as one:
            try:
                yield one
            finally:
                one.terminate()

    def replace(self):
        if self.how == "package removed":
            shutil.rmtree(self.path)
        elif self.how == "package upgraded":
            for file in [*self.path.rglob("*.py"), *self.path.rglob("*.js")]:
                file.write_text(OTHER_CODE)
        else:
            target = self.path if self.how == "file overwritten" else self.home / "new"
            with ZipFile(self.built) as old, ZipFile(target, "w") as new:
                for name in old.namelist():
                    new.writestr(name, OTHER_CODE)
            target.rename(self.path)


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    return build(tmp_path_factory.mktemp("built"))


@pytest.fixture(params=["file renamed", "file overwritten", "package upgraded", "package removed"])
def installed(request, tmp_path, built):
    return Installed(tmp_path, built, request.param)


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="there is no /proc that shows processes")
@pytest.mark.ci_cases(1)
def test_the_job_of_a_standby_ends_if_ddb_is_killed(installed, client):
    leader = client.election(installed.how, HANG_S)
    leader.acquire()
    with installed.running("elect", installed.how, "--server", client.servers[0], "--", "sh", "-c", JOB) as standby:
        wait(lambda: len(leader.contenders()) == 2, HANG_S, "the standby waits")
        installed.replace()
        leader.release()
        with started(installed.home / "pids") as pids:
            assert all(map(runs, pids))
            standby.kill()
            wait(lambda: not any(map(runs, pids)), HANG_S, "the job and its guard have ended")


@pytest.mark.slow
def test_the_shell_can_load_new_commands_after_ddb_is_replaced_on_disk(installed, client):
    with installed.running("shell", "--server", client.servers[0], "--timeout", str(HANG_S)) as shell:
        print("put city Oslo", file=shell.stdin, flush=True)
        wait(lambda: "city" in client, HANG_S, "the shell runs")
        installed.replace()
        printed, _ = shell.communicate("export -\nonce report --every 1h -- echo sent\n", HANG_S)
    assert shell.returncode == 0 and '"Oslo"' in printed and printed.endswith("sent\n")


@pytest.mark.release
@pytest.mark.parametrize("installed", ["file overwritten", "package upgraded"], indirect=True)
def test_a_local_cluster_serves_its_dashboard_and_restarts_nodes_after_ddb_is_replaced_on_disk(installed):
    def serves_page(address):
        with urlopen(f"http://{address}/web/main.js", timeout=HANG_S) as page:
            return page.read() == (REPOSITORY / "ddb" / "web" / "main.js").read_bytes()

    with installed.running("up", "--nodes", "1", "--port", "0", "--json") as up:
        cluster = json.loads(up.stdout.readline())
        (node,) = cluster["nodes"]
        installed.replace()
        assert serves_page(node["address"]) and serves_page(cluster["registry"])
        Path(cluster["data_dir"], "faults").write_text(f"restart {node['name']}\n")
        (copy,) = wait(lambda: list(installed.home.glob("ddb-*.pyz")), HANG_S, "the old process has ended")
        wait(lambda: serves_page(node["address"]), HANG_S, "the node is back")
    assert up.returncode == 0 and not copy.exists()


@pytest.mark.slow
@pytest.mark.parametrize("installed", ["file overwritten"], indirect=True)
def test_a_traceback_shows_the_original_source_after_ddb_is_replaced_on_disk(installed):
    code = (
        "import ddb.process.own_code, traceback; ddb.process.own_code.keep(); ddb.connect; input('kept\\n')\n"
        "try: ddb.connect('')\n"
        "except ddb.BadRequest: print(traceback.format_exc())"
    )
    with installed.running("-c", code) as program:
        assert program.stdout.readline() == "kept\n"
        installed.replace()
        assert 'raise BadRequest("No server specified' in program.communicate("\n", HANG_S)[0]


@pytest.mark.slow
@pytest.mark.parametrize("python", ["false", "./removed"])
@pytest.mark.parametrize("command", ["lock", "once --every 1h --retry"])
def test_a_job_whose_guard_process_fails_to_start_is_left_for_another_host(client, tmp_path, command, python):
    def run(executable):
        code = f"import sys; sys.executable = {executable!r}; from ddb.__main__ import main; sys.exit(main())"
        words = [*command.split(), "job", "--server", client.servers[0], "--timeout", str(HANG_S), "--", "echo", "ran"]
        return subprocess.run(
            [sys.executable, "-c", code, *words], cwd=tmp_path, env=environment(), capture_output=True, timeout=HANG_S
        )

    refused = run(python)
    assert (refused.returncode, refused.stdout) == (1, b"") and b"guard did not start" in refused.stderr
    assert run(sys.executable).stdout == b"ran\n"
