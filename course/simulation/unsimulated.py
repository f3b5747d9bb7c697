"""Detects features that can't be simulated. A program that uses one isn't wrong, but must run as real processes.

Only using such a feature counts; importing it doesn't. The run then ends immediately, without raising an exception that
the program might catch. A blocking call that isn't listed here hangs the whole run, and watchdog.py detects that.
"""

import ast
import importlib
import mmap
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

from course.simulation.connections import FIRST_DESCRIPTOR
from course.simulation.program import program
from course.simulation.scheduler import scheduler

FUNCTIONS = {
    "_thread": "start_new_thread",
    "ctypes": "CDLL.__getitem__",
    "dbm": "open",
    "dbm.dumb": "open",
    "dbm.gnu": "open",
    "dbm.ndbm": "open",
    "dbm.sqlite3": "open",
    "mmap": "mmap.__new__",
    "multiprocessing.process": "BaseProcess.start",
    "multiprocessing.shared_memory": "SharedMemory.__init__",
    "multiprocessing.synchronize": "SemLock.__init__",
    "os": "fork forkpty system posix_spawn posix_spawnp execv execve kill killpg pipe pipe2 eventfd fchdir",
    "select": "epoll kqueue",
    "signal": "alarm setitimer pause sigwait raise_signal pthread_kill",
    "subprocess": "Popen.__init__",
}
NOT_FOR_SOCKETS = {  # these functions pass a descriptor to the OS, which doesn't know about simulated sockets
    "builtins": "open",
    "fcntl": "fcntl ioctl",
    "io": "open",
    "os": "read readv write writev sendfile dup close set_blocking set_inheritable",
}


class Unsimulated(Exception):
    """Raised when the program uses a feature that can't be simulated. The message names the feature."""


def give_up(thing: str) -> NoReturn:
    """Abort the run because the program uses `thing`, which can't be simulated."""
    calls = program.calls(scheduler.current.frame()).partition(",")[0]
    scheduler.abort(Unsimulated(f"{thing} ({calls})" if calls else thing))


def _guarded(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        if scheduler.current.owner is not scheduler.driver:
            give_up(name)
        return function(*arguments, **keywords)

    return call


def _guarded_from_sockets(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        file: Any = arguments[0] if arguments else None
        descriptor = file.fileno() if hasattr(file, "recv") else file
        if isinstance(descriptor, int) and descriptor >= FIRST_DESCRIPTOR:
            give_up(f"{name} on a socket")
        return function(*arguments, **keywords)

    return staticmethod(call)


def guard(module: ModuleType) -> None:
    """Patch the listed functions of a standard library module, so that the run aborts if the program calls them."""
    for table, guarded in ((FUNCTIONS, _guarded), (NOT_FOR_SOCKETS, _guarded_from_sockets)):
        for entry in table.get(module.__name__, "").split():
            name, _, method = entry.partition(".")
            if hasattr(module, name):
                holder, attribute = (getattr(module, name), method) if method else (module, name)
                setattr(holder, attribute, guarded(f"{module.__name__}.{name}", getattr(holder, attribute)))


class InstalledModule(ModuleType):
    """A placeholder for a third-party module, whose real code could do anything. Using it aborts the run."""

    def __getattr__(self, name: str) -> None:
        if name in ("__path__", "__file__", "__cached__"):  # `import` reads these attributes before setting them
            raise AttributeError(name)
        if name not in _unused_imports():
            give_up(f"the installed module {self.__name__.partition('.')[0]}")


@cache
def _unused_imports() -> set[str]:
    """Return each name imported with `from module import name` that the program never mentions again."""
    nodes = [node for path in program.codes for node in ast.walk(ast.parse(Path(path).read_bytes()))]
    mentioned = {getattr(node, field, None) for node in nodes for field in ("id", "attr")} | program.strings
    aliases = [alias for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names]
    mentioned |= {alias.name for alias in aliases if alias.asname and alias.asname in mentioned}
    return {alias.name for alias in aliases} - mentioned


def install() -> None:
    """Guard the modules that are already imported or may be built into Python. process.py guards later imports."""
    for name in ("fcntl", "select"):
        importlib.import_module(name)
    vars(mmap)["mmap"] = type("mmap", (mmap.mmap,), {})  # a class implemented in C can't be patched, so subclass it
    for name in sys.modules.keys() & {*FUNCTIONS, *NOT_FOR_SOCKETS}:
        guard(sys.modules[name])
