"""Uses the client with green threads: `green.py gevent|eventlet early|late ADDRESS`. With `late`, the library patches
Python after the client was imported and used, as in a worker of a server that loads its program first."""

import importlib
import os
import sys

library, when, address = sys.argv[1:]
if when == "late":
    import ddb

    db = ddb.connect(address, timeout_s=60)
    db.counter("early").incr()
if library == "gevent":
    importlib.import_module("gevent.monkey").patch_all()
else:
    importlib.import_module("eventlet").monkey_patch()
if when == "early":
    import ddb

    db = ddb.connect(address, timeout_s=60)

green = importlib.import_module(library)
VALUE = ['"\\', 10**30, "😀"] * 5000
db.delete_prefix("", all_keys=True)
assert db.counter("c").incr() == 1


def result_of(thread):
    return thread.get() if library == "gevent" else thread.wait()


def until(condition):
    while not condition():
        green.sleep(0.005)


def count():
    with lock:
        token, seen = lock.token, db.get("count", 0)
        green.sleep(0.005)
        assert db.put("count", seen + 1, if_=lock.guard) and lock.token == token


# They wait for one another at a lock, also with one object for all.
lock = db.lock("printer", 600)
with lock:
    threads = [green.spawn(count) for _ in range(3)]
    until(lambda: len(lock.contenders()) == 4)
    assert not result_of(green.spawn(lock.acquire, 0)) and lock.held
for thread in threads:
    result_of(thread)
assert db["count"] == 3 and not lock.held and not lock.holders()

# They wait for one another at the sessions of a client, too.
ddb.client.generated.sessions.session_pool.SESSIONS_MAX = 2
with ddb.connect(address, timeout_s=60, exactly_once=True) as once:
    threads = [green.spawn(once.txn, (), {"op": "incr", "key": "once"}) for _ in range(8)]
    assert all(map(result_of, threads)) and once["once"] == 8

# A watch lets others run, and another green thread can close it.
watch = db.watch("k")
reader = green.spawn(lambda: [event.value for event in watch])
rev = db.put("k", VALUE).rev
until(lambda: watch.rev >= rev)
watch.close()
assert result_of(reader) == [VALUE]

# A lease is kept alive while the program sleeps.
ddb.client.generated.leases.KEEPALIVES_PER_TTL = 60_000
with db.lease(600) as lease:
    until_s = lease.until_s
    until(lambda: lease.until_s > until_s)

# So is a lock in a series, whose lease gets its thread later.
ddb.client.generated.leases.KEEPALIVES_PER_TTL = 2000
ddb.client.runtime.threads.POLL_S = 0.02
for _ in range(3):
    with lock:
        pass
with lock:
    until_s = lock.lease.until_s
    until(lambda: lock.lease.until_s > until_s)

# Green threads survive a fork. Those of the child must not take the parent's changes, nor call its functions.
told, lost = [], []
with (
    db.on_change(lambda event: told.append(event.value), "f") as telling,
    db.lease(600, on_lost=lambda: lost.append(1)),
):
    pid = os.fork()
    if not pid:
        try:
            if library == "eventlet":  # as gunicorn does, because both would share one epoll
                green.hubs.use_hub()
            for n in range(10):
                db.put("f", n)
                green.sleep(0.005)
            os._exit(0 if (told, lost, telling.closed) == ([], [], True) else 1)
        finally:
            os._exit(2)
    assert os.waitpid(pid, 0)[1] == 0
    until(lambda: len(told) == 10)
    assert told == list(range(10))
db.close()
print("done")
