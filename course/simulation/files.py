"""Tracks the real files that simulated processes open, so that they can be closed when a process is killed.

As after a real `kill -9`, the process's file locks are released and its buffers are never flushed.
"""

import builtins
import fcntl
import io
import os
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from course.simulation import unsimulated
from course.simulation.scheduler import Owner, scheduler

written: dict[str, None] = {}  # the paths that the program has opened for writing
read: set[str] = set()  # the paths that the program has opened for reading

_real_flock = fcntl.flock
_descriptors: dict[int, tuple[Owner, int]] = {}  # the last process to open each descriptor, and the file's inode
_handles: weakref.WeakKeyDictionary[Any, Owner] = weakref.WeakKeyDictionary()  # SQLite's connections and cursors
_writers: weakref.WeakSet[Any] = weakref.WeakSet()  # the program's open files


def flush_all() -> None:
    """Flush the files of the surviving processes at the end of a run, so that their logs are complete."""
    for file in list(_writers):
        with suppress(ValueError, OSError):  # the file is closed
            file.flush()


def close_all_of(owner: Owner) -> None:
    """Close the files and SQLite connections of a process that has died, without flushing them."""
    with open(os.devnull, "wb") as nothing:
        for descriptor, (opener, inode) in _descriptors.items():
            with suppress(OSError):  # the descriptor is already closed
                if opener is owner and os.fstat(descriptor).st_ino == inode:
                    os.dup2(nothing.fileno(), descriptor)  # keep the number reserved, as an object may still use it
    for handle, opener in reversed(list(_handles.items())):  # an open cursor would keep its database locked
        if opener is owner:
            with suppress(sys.modules["sqlite3"].ProgrammingError):  # the handle is already closed
                handle.close()


def _note(file: Any) -> None:
    descriptor = file if isinstance(file, int) else file.fileno()
    _descriptors[descriptor] = scheduler.current.owner, os.fstat(descriptor).st_ino


def _noting(real_open: Callable[..., Any]) -> Callable[..., Any]:
    def open_file(*arguments: Any, **keywords: Any) -> Any:
        file = real_open(*arguments, **keywords)
        _note(file)
        name = getattr(file, "name", None)
        if isinstance(name, str) and scheduler.current.owner is not scheduler.driver:
            if file.writable():
                written[os.path.abspath(name)] = None
                _writers.add(file)
            if file.readable():
                read.add(os.path.abspath(name))
        return file

    return staticmethod(open_file)


def _flock(file: Any, operation: int) -> None:
    _note(file)  # the file may have been opened by a function that isn't patched
    _real_flock(file, operation)


def _watch_sqlite(sqlite3: Any) -> None:
    real_connect = sqlite3.connect

    class Connection(sqlite3.Connection):  # type: ignore[misc]
        """A connection that does the same-thread check itself.

        SQLite's own check is disabled, because any thread may kill a process and must then close its connections.
        """

        task: object = None

        def cursor(self, *arguments: Any) -> Any:
            if self.task not in (None, scheduler.current):
                raise sqlite3.ProgrammingError(
                    "SQLite objects created in a thread can only be used in that same thread"
                )
            cursor = super().cursor(*arguments)
            _handles[cursor] = scheduler.current.owner
            return cursor

        def execute(self, *arguments: Any) -> Any:
            return self.cursor().execute(*arguments)

    def connect(*arguments: Any, check_same_thread: bool = True, **keywords: Any) -> Any:
        if "factory" in keywords:
            unsimulated.give_up("sqlite3.connect with a factory")
        connection = real_connect(*arguments, check_same_thread=False, factory=Connection, **keywords)
        connection.task = scheduler.current if check_same_thread else None
        _handles[connection] = scheduler.current.owner
        return connection

    sqlite3.connect = connect


def install() -> None:
    """Patch Python to record which process opens each file. Call this after the program's libraries are imported."""
    vars(builtins)["open"] = vars(io)["open"] = _noting(open)
    vars(os)["open"] = _noting(os.open)
    vars(os)["dup"] = _noting(os.dup)
    vars(fcntl)["flock"] = _flock
    if "sqlite3" in sys.modules:
        _watch_sqlite(sys.modules["sqlite3"])
