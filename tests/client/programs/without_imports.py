"""Uses the client while the interpreter shuts down, when no import works. The argument is a node's port."""

import sys

import ddb


def work(db, by_name):
    db.queue("q").put("letter")
    try:
        with (
            db.queue("q").take(ttl_s=600),
            db.lock("l", 600),
            db.election("e", 600),
            db.lease(600),
            db.session(),
            db.barrier("b"),
            db.view("v/"),
            db.watch("w"),
        ):
            db._connections._forget(list(db._connections.idle))  # so that it must connect again
            yield
    finally:
        by_name.put("last", "words")  # the first name that this process looks up
        by_name.close()
        db.close()


db, by_name = (
    ddb.connect(f"{host}:{sys.argv[1]}", timeout_s=60, discover=False) for host in ("127.0.0.1", "localhost")
)
generator = work(db, by_name)
next(generator)
