"""Run a course program on a network that you can partition.

python3 -m course.network run course/v3_1.py    in the first terminal, instead of `python3 course/v3_1.py`
python3 -m course.network cut n3                cut n3 off from the other nodes
python3 -m course.network cut n2 n3             cut only the link between these two
python3 -m course.network cut n1,n2             cut this group off from the other nodes
python3 -m course.network drop install          drop all messages of one kind: vote, append or install
python3 -m course.network heal                  let all messages through again

You can still reach every node with `nc`. See docs/course/partitions.md for experiments to try. If you start n4 or n5
yourself, give it the network's address instead of the registry's.
"""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from course.checker.network import Network, Relay
from course.checker.processes import NAMES, NEW_NAMES, call
from course.checker.raft_messages import REQUESTS
from course.checker.story import Message
from course.interpreter import python, with_python

FIRST_PORT = int(os.environ.get("FIRST_PORT", 8049))  # the network takes the place of the registry
ALL_NAMES = (*NAMES, *NEW_NAMES)
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
LAUNCH = (sys.executable, "-m", "course.checker.launch")  # flushes each line and skips breakpoints
LAST_WORDS_S = 5.0  # after a node exits, one of its child processes may still hold the pipe open


def obey(relay: Relay, network: Network, request: Message) -> Message:
    """Cut or heal links, and report which ones are now cut. Nodes started by hand also register here."""
    nodes = network.registered
    match request:
        case {"op": "register", "name": name, "address": str(address)} if name in ALL_NAMES:
            network.register(name, address)
            return network.list_nodes(name, request)
        case {"op": "cut", "names": [str(group)]} if set(group.split(",")) <= set(nodes):
            relay.isolate(group.split(","))
        case {"op": "cut", "names": [one, other]} if one in nodes and other in nodes and one != other:
            relay.cut(one, other)
        case {"op": "drop", "kind": str(op)}:
            relay.dropped_ops = sorted({*relay.dropped_ops, op})
        case {"op": "heal"}:
            relay.heal()
        case _:
            message = f"Specify one or two of these nodes: {', '.join(nodes)}."
            return {"ok": False, "error": "bad_request", "message": message, "nodes": []}
    cuts = sorted(sorted(link) for link in relay.cuts if link <= set(nodes))
    return {"ok": True, "cuts": cuts, "dropped": relay.dropped_ops}


@contextmanager
def signals_blocked() -> Iterator[None]:
    """Start other threads inside this block, because a signal wakes `input` only if the main thread receives it."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def show(line: str, descriptor: int = 1) -> None:
    """Output a line in a single write, because `print` could interleave the output of two threads."""
    with suppress(OSError):  # the output may have been closed, for example by `| head`
        os.write(descriptor, f"{line.rstrip()}\n".encode())


def show_output(name: str, process: subprocess.Popen[str], descriptor: int) -> None:
    """Show each line that a node prints to stdout (1) or stderr (2) until the node exits."""
    for line in (process.stdout if descriptor == 1 else process.stderr) or ():
        if not (line.startswith(name) and line.endswith(f"  pid {process.pid}\n")):  # `run` shows this one
            show(f"{name}: {line}", descriptor)


def run(program: str) -> None:
    """Run the nodes until Ctrl-C. Enter restarts any that were killed."""
    if not Path(program).is_file():
        sys.exit(f"There is no file {program}.")
    for number in (signal.SIGTERM, signal.SIGHUP):  # treat `kill` and a closed terminal like Ctrl-C
        signal.signal(number, signal.default_int_handler)
    addresses = {name: f"127.0.0.1:{FIRST_PORT + number}" for number, name in enumerate(NAMES, 1)}
    relay = Relay(addresses)
    with signals_blocked():
        network = Network(addresses, relay.deliver, ALL_NAMES)
    network.registered = list(NAMES)
    try:
        address = network.listen(partial(obey, relay, network), FIRST_PORT)
    except OSError:
        sys.exit(f"Can't listen at 127.0.0.1:{FIRST_PORT}. Stop `ddb up` or the last program with Ctrl-C.")
    print("Press Enter to restart killed processes, or Ctrl-C to stop everything. In another terminal, try:\n")
    print(f"  {python()} -m course.network cut n3\n\nnetwork   {address}  pid {os.getpid()}", flush=True)
    processes: dict[str, subprocess.Popen[str]] = {}
    readers: dict[str, list[threading.Thread]] = {}
    with suppress(KeyboardInterrupt, EOFError), ExitStack() as endings:
        while True:
            missing = [name for name in NAMES if name not in processes or processes[name].poll() is not None]
            for name in missing:
                processes[name] = subprocess.Popen(
                    [*LAUNCH, os.path.abspath(program), name, addresses[name], network.registries[name]],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    errors="backslashreplace",
                )
                endings.callback(processes[name].kill)
                readers[name] = [
                    threading.Thread(target=show_output, args=(name, processes[name], descriptor), daemon=True)
                    for descriptor in (1, 2)
                ]
                with signals_blocked():
                    for reader in readers[name]:
                        reader.start()
            for name in missing:
                while call(addresses[name], {"op": "hello"}) is None:
                    with suppress(subprocess.TimeoutExpired):
                        processes[name].wait(0.05)
                        for reader in readers[name]:
                            reader.join(LAST_WORDS_S)
                        sys.exit(f"{name} exited. The network only works with programs from version 2.0 or later.")
                show(f"{name:8}  {addresses[name]}  pid {processes[name].pid}")
            input()


def tell_the_network(request: Message) -> None:
    """Send a request to the network running in the first terminal, and print the state of its links."""
    reply = call(f"127.0.0.1:{FIRST_PORT}", request) or {}
    if "cuts" in reply:
        links = [" and ".join(link) for link in reply["cuts"]]
        cuts = f"Links are cut between {', and between '.join(links)}." if links else "No links are cut."
        print(cuts, *(f"All `{op}` messages are dropped." for op in reply["dropped"]))
    elif "nodes" in reply:  # the network's error replies have this field, but a plain registry's don't
        sys.exit(reply["message"])
    else:
        sys.exit(f"The network isn't running. Start it with: {python()} -m course.network run course/v3_1.py")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["run", program]:
            run(program)
        case ["cut", group] if set(group.split(",")) <= set(ALL_NAMES):
            tell_the_network({"op": "cut", "names": [group]})
        case ["cut", *names] if len(set(names) & set(ALL_NAMES)) == len(names) == 2:
            tell_the_network({"op": "cut", "names": names})
        case ["cut", *_]:
            sys.exit(
                f"Specify one node or two different ones. The nodes are {', '.join(NAMES)}. n4 and n5 may join them."
            )
        case ["drop", op] if op in REQUESTS:
            tell_the_network({"op": "drop", "kind": op})
        case ["drop", *_]:
            sys.exit(f"Specify one of these message types: {', '.join(REQUESTS)}.")
        case ["heal"]:
            tell_the_network({"op": "heal"})
        case _:
            print(with_python(__doc__))
            sys.exit(2)
