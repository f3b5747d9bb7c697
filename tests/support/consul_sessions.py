"""Helpers that create sessions and acquire locks through the Consul gateway."""

from __future__ import annotations

import uuid

UNKNOWN = str(uuid.UUID(int=7))


def create(front, **settings):
    return front.send("PUT", "/v1/session/create", {"LockDelay": "0s", **settings}).json["ID"]


def acquire(front, key, session, value=""):
    return front.send("PUT", f"/v1/kv/{key}?acquire={session}", value).json
