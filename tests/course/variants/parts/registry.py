"""The registry, without I/O. The caller provides the clock and any lock."""

FORGET_S = 3.0


class Registry:
    def __init__(self):
        self.nodes = {}  # by name: the address, and when the node registered

    def answer(self, request, now):
        if request["op"] == "register":
            self.nodes[request["name"]] = (request["address"], now)
        nodes = [
            {"name": name, "address": address}
            for name, (address, heard_at) in sorted(self.nodes.items())
            if now - heard_at < FORGET_S
        ]
        return {"ok": True, "nodes": nodes}
