"""A secured cluster works with macOS's long paths, short socket names and missing /proc."""

import subprocess

import pytest

from tests.support.macos import emulation
from tests.support.processes import environment

PROGRAM = """
import asyncio, os, socket, tempfile
import ddb.aio, ddb.testing

assert not os.path.exists("/proc/self")
try:
    socket.socket(socket.AF_UNIX).bind(f"{tempfile.gettempdir()}/".ljust(104, "s"))
except OSError as error:
    print(error)

async def read(path):
    async with ddb.aio.connect(path) as db:
        print((await db.get("city")).value)

with ddb.testing.Cluster(secure=True, data_dir=tempfile.mkdtemp("long" * 20), timeout_s=90) as cluster:
    cluster.leader().connect().put("city", "Oslo")
    asyncio.run(read(f"{cluster.data_dir}/n1/ddb.sock"))
"""


@pytest.mark.slow
def test_a_secured_cluster_works_in_a_deep_directory():
    with emulation() as (python, temporary):
        done = subprocess.run(
            [python, "-c", PROGRAM], env=environment(TMPDIR=temporary), capture_output=True, text=True, timeout=200
        )
    assert (done.returncode, done.stdout) == (0, "AF_UNIX path too long\nOslo\n"), done.stderr
