"""ddb 1.0: a server that keeps keys in memory. See docs/course/v1_0.md.
It listens on 127.0.0.1:8050 unless you pass another address. Press Ctrl-C to stop it. In another terminal, try:
  echo '{"op":"put","key":"city","value":"Oslo"}' | nc 127.0.0.1 8050
  echo '{"op":"get","key":"city"}' | nc 127.0.0.1 8050
"""

import json
import os
import signal
import socket
import sys
import threading
from contextlib import suppress


class Node:
    """A server that stores keys and their values."""

    def __init__(self):
        self.fields = {"get": {"key": str}, "put": {"key": str, "value": object}, "incr": {"key": str}}
        self.lock = threading.Lock()  # guards the fields below: a thread must hold it to use them
        self.data = {}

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


if __name__ == "__main__":
    if sys.platform == "win32":
        sys.exit("On Windows, the course needs WSL: install it with `wsl --install`, and run this there.")
    if sys.version_info < (3, 15):
        sys.exit(f"The course needs Python 3.15 or later, and this is {sys.version.split()[0]}: get one at python.org.")
    print(__doc__)
    serve(Node(), "server", sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:8050")
