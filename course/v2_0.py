"""ddb 2.0: a registry that knows all nodes. See docs/course/v2_0.md.

Press Enter to restart killed processes, or Ctrl-C to stop everything. In another terminal, try:

  echo '{"op":"nodes"}' | nc 127.0.0.1 8049
  echo '{"op":"put","key":"city","value":"Oslo"}' | nc 127.0.0.1 8050
"""

import atexit
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

NAMES = ("n1", "n2", "n3")  # the node names
FIRST_PORT = int(os.environ.get("FIRST_PORT", 8049))  # the registry's port; the nodes use the ports after it
CALL_TIMEOUT_S = 0.5


class Node:
    """A server that stores keys and their values."""

    def __init__(self, name, address, registry):
        self.name = name
        self.address = address
        self.registry = registry  # the registry's address, which is all a node needs to find the others
        self.fields = {"get": {"key": str}, "put": {"key": str, "value": object}, "incr": {"key": str}}
        self.lock = threading.Lock()  # guards the fields below: a thread must hold it to use them
        self.data = {}

    def start(self):
        """Register this node's address with the registry."""
        while call(self.registry, {"op": "register", "name": self.name, "address": self.address}) is None:
            time.sleep(0.1)  # the registry may not be up yet

    def answer(self, request):
        """Handle a request and return the reply."""
        with self.lock:
            if request["op"] == "get":
                key = request["key"]
                return {"ok": True, "found": key in self.data, "key": key, "value": self.data.get(key)}
            return self.apply(request)

    def apply(self, command):
        """Apply a command to the data and return the reply."""
        key = command["key"]
        if command["op"] == "put":
            self.data[key] = command["value"]
            return {"ok": True}
        number = self.data.get(key, 0)
        if type(number) is not int:
            return failure("bad_request", f"The value under {key!r} is not a whole number.")
        self.data[key] = number + 1
        return {"ok": True, "value": number + 1}


class Registry:
    """A server that knows the address of every node."""

    def __init__(self):
        self.fields = {"nodes": {}, "register": {"name": str, "address": str}}
        self.lock = threading.Lock()
        self.addresses = {}  # node name -> address

    def answer(self, request):
        """Record the address if a node is registering. Return all known nodes."""
        with self.lock:
            if request["op"] == "register":
                self.addresses[request["name"]] = request["address"]
            return {"ok": True, "nodes": [{"name": n, "address": a} for n, a in sorted(self.addresses.items())]}


def failure(error, message):
    """Build an error reply, with a code for programs and a message for people."""
    return {"ok": False, "error": error, "message": message}


def refuse(request, fields):
    """Return an error reply if the request is malformed, or else None. `fields` lists what each `op` requires."""
    if type(request) is not dict or request.get("op") not in list(fields):  # `op` may be unhashable
        return failure("bad_request", f"Send a JSON object in one line. Its `op` must be one of: {', '.join(fields)}.")
    for name, kind in fields[request["op"]].items():
        if name not in request or not isinstance(request[name], kind):
            return failure("bad_request", f"`{name}` is missing or of the wrong type.")
    return None


def call(address, request):
    """Send a request to another process. Return its reply, or None if the call fails or times out."""
    try:
        with socket.create_connection(address.split(":"), CALL_TIMEOUT_S) as connection:
            connection.sendall(json.dumps(request).encode() + b"\n")
            return json.loads(connection.makefile("rb").readline())
    except (OSError, ValueError):
        return None


def talk(server, connection):
    """Serve one client. Each line it sends is a request, and each request gets a one-line reply."""
    with suppress(OSError), connection, connection.makefile("rb") as lines:  # the client may hang up at any time
        for line in lines:
            try:
                request = json.loads(line)
            except (ValueError, RecursionError):
                request = None
            reply = refuse(request, server.fields) or server.answer(request)
            connection.sendall(json.dumps(reply, separators=(",", ":")).encode() + b"\n")


def serve(server, name, address):
    """Listen on an address and serve each client in a separate thread."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # exit on Ctrl-C without a traceback
    try:
        host, port = address.split(":")
        listener = socket.create_server((host, int(port)))
    except (OSError, ValueError, OverflowError):
        sys.exit(f"Can't listen at {address}. Stop `ddb up` or the last program with Ctrl-C, or correct the address.")
    print(f"{name:8}  {address}  pid {os.getpid()}", flush=True)
    while True:
        connection, _ = listener.accept()
        threading.Thread(target=talk, args=(server, connection), daemon=True).start()


# ============================================================================
# YOU CAN STOP READING HERE.
# The rest is the launcher, which starts the processes and shows their output.
# ============================================================================
PROCESSES = {}  # name -> the process that `launch` started
ERROR_THREADS = {}  # name -> the thread that relays that process's stderr


def launch():
    """Run the registry and the nodes as processes. Enter restarts any that were killed; Ctrl-C stops them all."""
    for number in (signal.SIGTERM, signal.SIGHUP):  # treat `kill` and a closed terminal like Ctrl-C
        signal.signal(number, signal.default_int_handler)
    print(__doc__)
    addresses = {name: f"127.0.0.1:{FIRST_PORT + i}" for i, name in enumerate(("registry", *NAMES))}
    with suppress(KeyboardInterrupt, EOFError):
        while True:
            for names in (["registry"], NAMES):  # start the registry first, because the nodes need it
                missing = [name for name in names if name not in PROCESSES or PROCESSES[name].poll() is not None]
                for name in missing:
                    PROCESSES[name] = subprocess.Popen(
                        [sys.executable, __file__, name, addresses[name], addresses["registry"]],
                        env={**os.environ, "PYTHONBREAKPOINT": "__main__.skip_breakpoint"},
                        stdin=subprocess.DEVNULL,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.PIPE,
                        errors="backslashreplace",
                        process_group=0,
                    )
                    atexit.register(PROCESSES[name].kill)  # Ctrl-C doesn't reach other process groups
                for name in missing:
                    follow(name)
            input()


def follow(name):
    """Relay a process's output until it is listening, then hand off to a thread: a full pipe would block `print`."""
    ERROR_THREADS[name] = threading.Thread(target=show, args=(name, "stderr"), daemon=True)
    ERROR_THREADS[name].start()
    for line in PROCESSES[name].stdout:
        if line.endswith(f"  pid {PROCESSES[name].pid}\n"):
            sys.stdout.write(line)
            return threading.Thread(target=show, args=(name, "stdout"), daemon=True).start()
        print(f"{name}: {line.rstrip()}")
    ERROR_THREADS[name].join()
    sys.exit(f"{name} could not start (exit code {PROCESSES[name].wait()}).")


def show(name, stream):
    """Relay each line in a single write, because `print` could interleave the output of two threads."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))  # these must wake `input`
    for line in getattr(PROCESSES[name], stream):
        with suppress(OSError):  # keep reading even if our output is closed, for example by `| head`
            os.write(getattr(sys, stream).fileno(), f"{name}: {line.rstrip()}\n".encode())


def skip_breakpoint(**_):
    """Stand in for `breakpoint()`, because the processes can't share the keyboard."""
    sys.breakpointhook = lambda **_: None
    print("breakpoint() is skipped here. It opens the debugger when you run course.check with --only.")


if __name__ == "__main__":
    if sys.platform == "win32":
        sys.exit("On Windows, the course needs WSL: install it with `wsl --install`, and run this there.")
    if sys.version_info < (3, 15):
        sys.exit(f"The course needs Python 3.15 or later, and this is {sys.version.split()[0]}: get one at python.org.")
    if not sys.stdout.isatty():  # Python would otherwise buffer output that goes to a pipe
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    if len(sys.argv) == 1:
        launch()
    elif len(sys.argv) == 4 and sys.argv[1] == "registry":
        serve(Registry(), "registry", sys.argv[2])
    elif len(sys.argv) == 4 and sys.argv[1] in NAMES:
        node = Node(name=sys.argv[1], address=sys.argv[2], registry=sys.argv[3])
        node.start()
        serve(node, node.name, node.address)
    else:
        sys.exit("Start this program without arguments.")
