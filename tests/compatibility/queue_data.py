"""A program that leaves a queue with items in every state behind, and dies in the last attempt at one of them.

fixtures.py runs it with the client of a release from 5.3.0 on. Its arguments are the servers and a file of credentials.
The files in `data/` hold its items, so never change the values or the names.
"""

import contextlib
import os
import sys

import ddb

NAME = 'mail "it\'s" C:\\temp\\new 100%/\U0001f600'
VALUE = [NAME, 10**30, b"\x00\xff"]
YEAR_S = 365 * 24 * 3600
FAILED, BACKING_OFF, DELAYED, RUNNING, TRIED, ENQUEUED = range(1, 7)  # the items' numbers


def main(servers, credentials):
    db = ddb.connect(servers, credentials=credentials, timeout_s=30)
    queue = db.queue(NAME)

    def fail(number, **options):
        assert queue.put([number, VALUE]) == number
        with contextlib.suppress(OSError), db.queue(NAME, **options).take(0, 600):
            raise OSError(NAME)

    fail(FAILED, attempts_max=1)
    fail(BACKING_OFF, backoff_s=YEAR_S)
    queue.put([DELAYED, VALUE], delay_s=YEAR_S)
    queue.put([RUNNING, VALUE])
    db.queue(NAME, attempts_max=1).take(0, YEAR_S).__enter__()
    fail(TRIED, attempts_max=5)
    db.transact(lambda tx: tx.enqueue(queue, [ENQUEUED, VALUE], priority=200))
    os._exit(0)  # an ordinary exit would give the item back


if __name__ == "__main__":
    main(*sys.argv[1:])
