"""Importing this module hides /proc and O_PATH from the process, and limits its socket paths to 103 bytes."""

import errno
import os
import sys

_stat = os.stat


def _hide_proc(path):
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))


def _audit(event, arguments):
    if event in {"open", "os.listdir", "os.scandir"}:
        _hide_proc(arguments[0])
    elif event in {"socket.bind", "socket.connect", "socket.sendto"} and isinstance(arguments[1], str | bytes):
        _hide_proc(arguments[1])
        if len(os.fsencode(arguments[1])) > 103:
            raise OSError("AF_UNIX path too long")


def stat(path, **options):
    _hide_proc(path)
    return _stat(path, **options)


sys.addaudithook(_audit)
os.stat = stat  # patched directly, because os.stat raises no audit event
for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
    supported.add(stat)
vars(os).pop("O_PATH", None)
