"""Forks with a view and green threads, as gunicorn does: `green_view.py gevent|eventlet early|late ADDRESS`. With
`late`, only the child patches Python, right after the fork."""

import importlib
import os
import sys
import time
import traceback

library, when, address = sys.argv[1:]


def patch():
    if library == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
    else:
        importlib.import_module("eventlet").monkey_patch()


importlib.import_module(library)  # gunicorn imports it before it forks
if when == "early":
    patch()
ddb = importlib.import_module("ddb")
db = ddb.connect(address, timeout_s=60)
view = db.view("green/")
assert view.wait(db.put("green/k", "parent").rev)
pid = os.fork()
if not pid:
    try:
        if library == "eventlet":  # as gunicorn does, because both would share one epoll
            importlib.import_module("eventlet.hubs").use_hub()
        if when == "late":
            patch()
        db.put("green/k", "unread")
        # Under eventlet, the view resumes only at its first use.
        while library == "gevent" and view._follower.snapshot.values["green/k"] != "unread":
            time.sleep(0.01)
        for n in range(5):
            time.sleep(0.3 if n else 0)  # so that the thread which the fork has started wakes up meanwhile
            assert view.wait(db.put("green/k", n).rev) and view["green/k"] == n
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)
assert os.waitpid(pid, 0)[1] == 0
while view["green/k"] != 4:
    view.wait()
db.close()
print("done")
