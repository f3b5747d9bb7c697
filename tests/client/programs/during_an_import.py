"""Uses the client while another thread has only begun to import a module. The arguments are that module's name, and a
node's address."""

import importlib
import os
import signal
import sys
import threading

import ddb

NAME, SERVER = sys.argv[1:]
has_begun, may_continue = threading.Event(), threading.Event()


def pause(frame, event, argument):
    if frame.f_globals.get("__name__") == NAME:
        sys.setprofile(None)
        has_begun.set()
        may_continue.wait()


def import_slowly():
    sys.setprofile(pause)
    importlib.import_module(NAME)


importer = threading.Thread(target=import_slowly, daemon=True)
with ddb.connect(SERVER, timeout_s=60, discover=False) as db, db.view("v/") as view:
    lock = db.lock("l", 600)
    with lock:
        importer.start()
        assert has_begun.wait(60) and NAME in sys.modules
    with lock, ddb.connect(SERVER, timeout_s=60, discover=False, exactly_once=True) as other:
        other.incr("n")
    assert lock.holders() == []
    modules = set(sys.modules)
    if not os.fork():  # the child has no thread that could finish the import, so ddb must not build on it
        signal.alarm(60)
        os._exit(any(name.startswith(NAME) for name in sys.modules.keys() - modules))
    assert os.wait()[1] == 0
may_continue.set()
importer.join()
print("done")
