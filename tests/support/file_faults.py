"""Helpers for the tests of files that are deleted, moved or cut off from power."""

import logging
from types import SimpleNamespace

from ddb.storage.disk import Disk


class QuickDisk(Disk):
    """Real files that are never synced. `handles` are those open for writing. It lists names backwards, because a file
    system promises no order."""

    def __init__(self):
        self.handles = set()

    def list(self, directory):
        return sorted(super().list(directory), reverse=True)

    def open(self, path):
        self.handles.add(handle := super().open(path))
        return handle

    def duplicate(self, handle):
        self.handles.add(other := super().duplicate(handle))
        return other

    def close(self, handle):
        self.handles.discard(handle)
        super().close(handle)

    def fdatasync(self, handle):
        pass

    def fsync_dir(self, handle):
        pass


def durable_files(disk):
    """What the SimDisk `disk` holds after a power cut that loses everything unsynced."""
    return {path: bytes(file.durable) for path, file in disk.durable_names.items()}


def visible_files(disk):
    """What the SimDisk `disk` holds now."""
    return {path: disk.content(path) for path in disk.names}


def scripted_sleeps(monkeypatch, module):
    """Returns a list for the test to fill. Instead of sleeping, `module` removes its first function and calls it."""
    script = []

    def sleep(_):
        assert script, "there is nothing to wait for"
        script.pop(0)()

    monkeypatch.setattr(module, "time", SimpleNamespace(sleep=sleep))
    return script


def nothing():
    """A sleep during which nothing happens."""


def alerts(caplog):
    """The levels of the logged messages, from WARNING up."""
    return [record.levelname for record in caplog.records if record.levelno >= logging.WARNING]
