"""A recipe is imported on first use, which works even where a plain import would hang or fail."""

from __future__ import annotations

import inspect
import shutil
import subprocess
import sys
import textwrap
import typing
import zipfile

import pytest

import ddb
from ddb import aio
from ddb.client.generated import lazy
from tests.support.processes import REPOSITORY, TIMEOUT_S, environment

START = """
import atexit, os, shutil, signal, sys, threading
import ddb

db = ddb.connect()

def use(db=db):
    with db.pipeline() as pipe:
        pipe.put("a", 1)
    db.queue("jobs").put("🎉")
    print(db.counter("n").incr() > 0, db.transact(lambda tx: tx.get("a")), flush=True)

def interrupt_import(action):
    '''Call `action` in the middle of the import of the queues.'''
    def hook(event, arguments):
        if event == "import" and arguments[0] == "ddb.client.generated.queue_worker" and not calls:
            calls.append(1)
            action()
    calls = []
    sys.addaudithook(hook)

assert "ddb.client.generated.queues" not in sys.modules
"""
USED = "True 1\n"
PROGRAMS = {
    "in an exit handler": ("atexit.register(use)", USED),
    "in a finalizer at exit": (
        """
        class Buffer:
            def __del__(self, use=use, sys=sys):
                assert sys.meta_path is None
                use()
        buffer = Buffer()
        """,
        USED,
    ),
    "in a generator that ends at exit": (
        """
        def rows():
            try:
                yield
            finally:
                use()
        next(unfinished := rows())
        """,
        USED,
    ),
    "in a signal handler that interrupts the first use": (
        """
        def send():
            thread = threading.Thread(target=signal.raise_signal, args=[signal.SIGUSR1])
            thread.start()
            thread.join()
        signal.signal(signal.SIGUSR1, handler := lambda *_: use())
        interrupt_import(send)
        use()
        assert signal.getsignal(signal.SIGUSR1) is handler
        """,
        USED * 2,
    ),
    "in a finalizer that is due during the first use": (
        """
        import gc
        class Cycle:
            def __del__(self):
                use()
        def litter():
            cycle = Cycle()
            cycle.itself = cycle
        interrupt_import(litter)
        gc.set_threshold(1)
        use()
        assert gc.isenabled()
        gc.collect()
        """,
        USED * 2,
    ),
    "when no file can be opened": (
        """
        import resource
        db.get("a")
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        use()
        ddb.Lock, ddb.Barrier, ddb.View
        """,
        USED,
    ),
    "in a child that is forked during the first use": (
        """
        importing, forking = threading.Event(), threading.Event()
        os.register_at_fork(before=forking.set)
        interrupt_import(lambda: (importing.set(), forking.wait()))
        threading.Thread(target=db.queue, args=["jobs"]).start()
        importing.wait()
        if not os.fork():
            signal.alarm(20)
            thread = threading.Thread(target=use)
            thread.start()
            thread.join()
            os._exit(0)
        assert os.wait()[1] == 0
        """,
        USED,
    ),
}


def run(client, program, path=REPOSITORY, start=START):
    variables = environment(DDB_SERVER=",".join(client.given), PYTHONPATH=str(path))
    command = [sys.executable, "-P", "-W", "ignore::DeprecationWarning", "-c", start + textwrap.dedent(program)]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize("when", PROGRAMS)
def test_a_first_use_works(client, when):
    program, output = PROGRAMS[when]
    assert run(client, program) == output


@pytest.mark.parametrize(
    "upgrade",
    [
        "shutil.rmtree(ddb.__path__[0])",
        "for path in pathlib.Path(ddb.__path__[0]).rglob('*.py'): path.write_text('raise SystemExit(7)')",
    ],
)
def test_every_part_can_be_used_after_the_package_was_replaced(client, tmp_path, upgrade):
    shutil.copytree(REPOSITORY / "ddb", tmp_path / "ddb", ignore=shutil.ignore_patterns("__pycache__"))
    program = f"import pathlib\n{upgrade}\nfrom ddb.client.generated.lazy import *\nassert ddb.Lock is Lock\nuse()"
    assert run(client, program, tmp_path) == USED


def test_a_program_that_carries_ddb_in_its_own_archive_imports_everything_at_once(client, tmp_path):
    with zipfile.ZipFile(tmp_path / "app.pyz", "w") as archive:
        for file in (REPOSITORY / "ddb").rglob("*.py"):
            archive.write(file, file.relative_to(REPOSITORY))
    program = "os.remove(os.environ['PYTHONPATH']); use()"
    assert run(client, program, tmp_path / "app.pyz", START.replace(" not in sys", " in sys")) == USED


def test_a_plain_call_imports_no_recipe_and_a_lock_imports_no_other(client):
    loaded = "print(*(name for name in 'locks queues replicated view'.split() if f'ddb.client.generated.{name}' in sys.modules))"
    program = f"db.get('a'), ddb.DdbError, ddb.Item\n{loaded}\nwith db.lock('a'): {loaded}"
    assert run(client, program) == "\nlocks\n"


@pytest.mark.parametrize("package", [ddb, aio])
def test_annotations_resolve_to_the_public_classes(package):
    hints = {name: typing.get_type_hints(one) for name, one in vars(package.Client).items() if inspect.isfunction(one)}
    assert hints["lock"]["return"] is package.Lock and hints["queue"]["return"] is package.Queue


def test_type_checkers_see_the_same_names_as_programs():
    for_types = {}
    source = inspect.getsource(lazy).replace("if TYPE_CHECKING:", "if True:")
    exec(source, for_types)
    assert all(for_types[name] is getattr(lazy, name) for name in lazy.__all__)
    assert not hasattr(ddb, "Once")
