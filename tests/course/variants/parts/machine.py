"""The state machine: keys and sessions. A read is a command like any other."""

from parts import protocol


class Machine:
    def __init__(self):
        self.applied = 0
        self.data = {}
        self.sessions = {}  # by client: its last seq, and the reply

    def apply(self, command):
        """Apply the next command of the log, and return the reply."""
        self.applied += 1
        match command:
            case {"op": "session_open"}:
                self.sessions[self.applied] = (0, None)
                return {"ok": True, "client": self.applied}
            case {"op": "get", "key": key}:
                return {"ok": True, "found": key in self.data, "key": key, "value": self.data.get(key)}
            case {"op": "put" | "incr", "client": client, "seq": seq}:
                if client not in self.sessions or seq < self.sessions[client][0]:
                    return protocol.failure("session_expired", f"Write {seq} of client {client} is unknown.")
                if seq > self.sessions[client][0]:
                    self.sessions[client] = (seq, self.write(command))
                return self.sessions[client][1]
            case {"op": "put" | "incr"}:
                return self.write(command)
        return {"ok": True}

    def write(self, command):
        key = command["key"]
        if command["op"] == "put":
            self.data[key] = command["value"]
            return {"ok": True}
        number = self.data.get(key, 0)
        if type(number) is not int:
            return protocol.failure("bad_request", f"The value under {key!r} is not a whole number.")
        self.data[key] = number + 1
        return {"ok": True, "value": number + 1}
