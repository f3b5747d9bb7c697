"""Holds locks and the claims of queue items for bench/overload.py, and prints how many it has lost.

    python overload_holder.py ADDRESS NAME COUNT TTL_S

It imports only the public client, so it runs with any checkout. It holds until its standard input ends.
"""

from __future__ import annotations

import contextlib
import logging
import sys

import ddb


def main() -> None:
    """Hold COUNT locks and COUNT claims, each with its own client."""
    address, name, count, ttl_s = sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4])
    logging.disable(logging.WARNING)  # each loss would be logged
    with contextlib.suppress(ddb.DdbError), contextlib.ExitStack() as stack:

        def connect() -> ddb.Client:
            return stack.enter_context(ddb.connect(address, credentials="", timeout_s=60))

        held = []
        for number in range(count):
            queue = connect().queue(name)
            queue.put(number)
            held.append(stack.enter_context(queue.take(ttl_s=ttl_s)))
            held.append(stack.enter_context(connect().lock(f"{name}-{number}", ttl_s=ttl_s)))
        print("holding", flush=True)
        sys.stdin.read()
        print(sum(one.lost for one in held), flush=True)


if __name__ == "__main__":
    main()
