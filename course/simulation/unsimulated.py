"""The edge of the simulation. A program that crosses it is not wrong, but it must run as real processes.

The run ends at once, and no exception passes through the program, which might catch it. A wait that is not listed here
stops the whole run, and the watchdog in worker.py notices that.
"""

import importlib
from collections.abc import Callable
from typing import Any, NoReturn

from course.simulation.connections import FIRST_DESCRIPTOR
from course.simulation.program import program
from course.simulation.scheduler import scheduler

MODULES = ("ctypes", "mmap", "multiprocessing", "dbm")
FUNCTIONS = {
    "_thread": "start_new_thread",
    "os": "fork forkpty system posix_spawn posix_spawnp execv execve kill killpg pipe pipe2 eventfd fchdir putenv",
    "resource": "setrlimit",
    "select": "epoll kqueue",
    "signal": "alarm setitimer pause sigwait raise_signal pthread_kill",
    "subprocess": "Popen",
}
NOT_FOR_SOCKETS = {  # these take a descriptor, and the operating system does not know those of simulated sockets
    "builtins": "open",
    "fcntl": "fcntl ioctl",
    "io": "open",
    "os": "read readv write writev sendfile dup close set_blocking set_inheritable",
}


class Unsimulated(Exception):
    """The program uses this, which has no simulated form."""


def give_up(thing: str) -> NoReturn:
    """End the run, because the program uses `thing`."""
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


def install() -> None:
    """Let each of these functions end the run if the program calls it."""
    for table, guarded in ((FUNCTIONS, _guarded), (NOT_FOR_SOCKETS, _guarded_from_sockets)):
        for module_name, names in table.items():
            module = importlib.import_module(module_name)
            for name in vars(module).keys() & names.split():
                holder, attribute = (
                    (module.Popen, "__init__") if name == "Popen" else (module, name)
                )  # it stays a class
                setattr(holder, attribute, guarded(f"{module_name}.{name}", getattr(holder, attribute)))
