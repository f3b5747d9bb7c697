"""The record of a node's run, on real files. Whole nodes are in tests/cluster/test_incomplete_copies.py."""

import shutil
import subprocess
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from ddb.config import NodeSettings
from ddb.engine.outdated_copy import record_start, record_stop
from ddb.protocol.phrases import WIPED
from ddb.storage.data_directory import DataDirectory
from ddb.storage.log import Log
from tests.support.file_faults import QuickDisk
from tests.support.log_batches import batch


@contextmanager
def running(path, boot=("host", "boot"), accept=False, crashes=False, writes=1):
    """Open `path` as a node does. Unless the data is outdated, append to the log when the block ends."""
    disk, settings = QuickDisk(), NodeSettings(path, ("registry", 1), accept_outdated=accept)
    with closing(DataDirectory(path, disk, ballast_bytes=0)) as data, Log(data.log_path, disk, 200) as log:
        record_start(data, log, SimpleNamespace(disk=disk, host_and_boot=lambda: boot), settings)
        if accept and data.identity.missing:
            data.accept(data.identity.missing)
        yield data
        for _ in range(0 if data.identity.missing else writes):
            log.write(None, [batch(log.last[0] + 1, log.last[0] + 1, 1)])
            log.sync()
        if not crashes:
            record_stop(data, log, disk)


def run(path, **options):
    """Run a node on `path`. Returns why its data is outdated, or ""."""
    with running(path, **options) as data:
        assert bool(data.identity.missing) == (bool(data.why_outdated) and not options.get("accept"))
        return data.why_outdated


def shell(directory, script):
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)


@pytest.fixture
def node(tmp_path):
    run(tmp_path / "n", writes=6)
    (tmp_path / "n/state.db").touch()
    return tmp_path / "n"


@pytest.fixture
def copy(node):
    """A copy that was made while `node` ran."""
    with running(node):
        return shutil.copytree(node, node.with_name("copy"))


@pytest.mark.parametrize(
    ("crashes", "script"),
    [
        (True, "mv n m"),
        (True, "mv n m; chmod -R g+r m; touch m/*"),
        (False, "cp -a n m"),
        (False, "mkdir m; tar -C n -c . | tar -C m -x"),
    ],
)
def test_a_crash_a_rename_and_a_copy_of_a_stopped_node_are_whole(node, crashes, script):
    run(node, crashes=crashes)
    shell(node.parent, script)
    assert not run(node.with_name("m"))


@pytest.mark.parametrize("script", ["rm -r n; mv copy n", "rm -r n; cp -a copy n", "cp -a copy/. n"])
def test_a_copy_of_a_running_node_is_outdated_however_it_is_put_back(node, copy, script):
    shutil.rmtree(node / "log")  # so that the last script leaves no newer segment
    shell(node.parent, script)
    assert "was copied while its node was running" in run(node)


def test_a_copy_that_lacks_the_file_running_is_outdated_and_names_its_original(node, copy):
    (copy / "running").unlink()
    assert f"was copied from {node} while" in run(copy)


@pytest.mark.parametrize(("boot", "is_outdated"), [(("host", "next"), False), (("other", "next"), True)])
def test_inodes_may_change_only_in_a_reboot_of_the_same_host(copy, boot, is_outdated):
    assert bool(run(copy, boot=boot)) == is_outdated


def test_the_verdict_outlasts_restarts_and_reboots_until_it_is_accepted(copy):
    why = run(copy)
    assert why == run(copy, crashes=True) == run(copy, boot=("host", "next")) == run(copy, accept=True) != ""
    assert not run(copy, crashes=True) and not run(copy)


def test_a_start_that_fails_early_keeps_the_evidence(copy):
    DataDirectory(copy, QuickDisk(), ballast_bytes=0).close()
    assert run(copy)


@pytest.mark.parametrize("script", ["rm $newest", "head -n 1 $newest > cut; mv cut $newest"])
def test_a_log_that_has_lost_its_end_is_outdated(node, script):
    shell(node, f"newest=$(ls log/*.log | tail -n 1); {script}")
    assert "but went up to 6 when the node stopped" in run(node)


def save(node, folder, why=WIPED):
    """Imitate a node that has lost its directory, and saves its data in `folder`."""
    shutil.copytree(node, folder)
    (folder / "why.txt").write_text(why)


@pytest.mark.parametrize("place", ["n", "copy"])
def test_the_printed_command_brings_back_the_data_that_a_moved_node_has_saved(node, copy, place):
    save(node, node.with_name(place) / "set-aside-1")
    shell("/", run(copy).split("`")[1])
    with running(copy) as data, Log(copy / "log", QuickDisk()) as log:
        assert not data.why_outdated and log.last[0] == 7


def test_saved_data_can_prove_that_a_copy_is_whole(node):
    with running(node, writes=0):
        copy = shutil.copytree(node, node.with_name("copy"))
    save(node, copy / "set-aside-1")
    assert not run(copy)


@pytest.mark.parametrize("has_record", [True, False])
def test_saved_data_reveals_an_older_copy_of_a_stopped_node_until_that_is_accepted(node, has_record):
    copy = shutil.copytree(node, node.with_name("copy"))
    if not has_record:
        with closing(DataDirectory(copy, QuickDisk(), ballast_bytes=0)) as data:
            data.change(born=True, starts=data.identity.starts[:-1])
    run(node, writes=5)
    save(node, copy / "set-aside-1")
    assert "the node saved its data in" in run(copy) and run(copy, accept=True) and not run(copy)


def test_other_folders_do_not_count(node):
    copy = shutil.copytree(node, node.with_name("copy"))
    run(node)
    run(stranger := node.with_name("stranger"), writes=9)
    save(node, copy / "set-aside-1", why="It was damaged.")
    save(stranger, copy / "set-aside-2")
    (copy / "set-aside-3").mkdir()
    assert not run(copy)
