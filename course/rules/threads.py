"""The rules for threads: the three exercises of docs/course/threads.md, and the lock of version 1.0."""

from concurrent.futures import ThreadPoolExecutor

from course.checker.cluster import get, incr, put
from course.checker.interleaving import Script, SlowServer
from course.checker.story import Blocked, Wrong, show

LOST_UPDATE = "If two threads read the same old value, one overwrites the other's change."


def counts_both_increments(script: Script) -> None:
    """Both increments count, however the threads take turns."""
    script.expect("count", "2", LOST_UPDATE)


def finishes_both_payments(script: Script) -> None:
    """Both payments finish and no coin is lost, however the threads take turns."""
    script.expect("coins", "8 12", "Both payments must arrive, and every change to `coins` needs the lock.")


def gets_the_reply(script: Script) -> None:
    """The waiting thread gets the reply, whether it arrives early or late."""
    script.expect("reply", "Oslo", "The thread must wait until the reply is there, however long that takes.")


def loses_no_increment(server: SlowServer) -> None:
    """If two clients send `incr` at the same time, both increments count.

    A thread can be paused between reading a value and writing it back. A lock keeps the other threads out meanwhile.
    """
    server.do("n1", put("visits", 5))
    server.slow_down()
    server.story.tell(f"Two clients asked n1 at the same time: {show(incr('visits'))}")
    with ThreadPoolExecutor(2) as clients:
        replies = list(clients.map(lambda _: server.call("n1", incr("visits")), range(2)))
    server.story.tell(f"They got {' and '.join(show(reply) if reply else 'no reply' for reply in replies)}.")
    if not all(reply and reply.get("ok") for reply in replies):
        raise Blocked("The server did not acknowledge both increments.")
    if (value := server.do("n1", get("visits")).get("value")) != 7:
        raise Wrong(f"Two clients each added 1 to 5, but the result was {show(value)}.\n{LOST_UPDATE}")
