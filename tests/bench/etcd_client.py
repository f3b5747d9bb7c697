"""etcd's side of bench/reads.py. It needs etcd-sdk-python, and libraries are allowed only among the tests."""

from __future__ import annotations

import itertools
import json

import pyetcd


class EtcdReader:
    """The `Reader` of bench/reads_turn.py for etcd, which stores only bytes. They hold JSON if `is_json`, and otherwise
    text."""

    def __init__(self, address, is_json):
        host, _, port = address.rpartition(":")
        self._etcd = pyetcd.client(host, int(port), grpc_options={"grpc.enable_http_proxy": 0}.items())
        self._encode, self._decode = (json.dumps, json.loads) if is_json else (str, bytes.decode)

    def write(self, data):
        puts = [self._etcd.transactions.put(key, self._encode(value)) for key, value in data.items()]
        _, replies = self._etcd.transaction([], puts, [])
        return replies[0].response_put.header.revision

    def items(self, prefix):
        decode = self._decode
        return {about.key.decode(): decode(value) for value, about in self._etcd.get_prefix(prefix)}

    view = items  # etcd has no views

    def watch(self, prefix, from_rev, count):
        decode = self._decode
        events, cancel = self._etcd.watch_prefix(prefix, start_revision=from_rev)
        try:
            return {event.key.decode(): decode(event.value) for event in itertools.islice(events, count)}
        finally:
            cancel()

    def close(self):
        self._etcd.close()
