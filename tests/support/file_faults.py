"""Helpers for tests in which files are deleted or moved, or the power fails."""

import logging
from types import SimpleNamespace

from ddb.storage.disk import Disk


class QuickDisk(Disk):
    """A disk that uses real files but never syncs them. `handles` holds the files that are open for writing.

    It lists directories in reverse order, because file systems don't guarantee any particular order.
    """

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
    """Return the files that the SimDisk `disk` would hold after a power failure that loses all unsynced data."""
    return {path: bytes(file.durable) for path, file in disk.durable_names.items()}


def visible_files(disk):
    """Return the files that the SimDisk `disk` currently holds, including unsynced data."""
    return {path: disk.content(path) for path in disk.names}


def scripted_sleeps(monkeypatch, module):
    """Replace `time.sleep` in `module`, and return a list for the test to fill with callbacks.

    Instead of sleeping, each call removes the first callback from the list and runs it.
    """
    script = []

    def sleep(_):
        assert script, "there is nothing to wait for"
        script.pop(0)()

    monkeypatch.setattr(module, "time", SimpleNamespace(sleep=sleep))
    return script


def nothing():
    """Do nothing. Use this callback for a scripted sleep during which nothing should happen."""


def alerts(caplog):
    """Return the level names of the logged messages at WARNING or above."""
    return [record.levelname for record in caplog.records if record.levelno >= logging.WARNING]
