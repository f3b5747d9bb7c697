"""The edge of the simulation. A program that crosses it is not wrong, but it must run as real processes.

The run ends at once, and no exception passes through the program, which might catch it. A wait that is not listed here
stops the whole run, and the watchdog in worker.py notices that.
"""

import importlib
from collections.abc import Callable
from typing import Any, NoReturn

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


def install() -> None:
    """Let each of FUNCTIONS end the run if the program calls it."""
    for module_name, names in FUNCTIONS.items():
        module = importlib.import_module(module_name)
        for name in vars(module).keys() & names.split():
            function = getattr(module, name)
            holder, attribute = (function, "__init__") if name == "Popen" else (module, name)  # it must stay a class
            setattr(holder, attribute, _guarded(f"{module_name}.{name}", getattr(holder, attribute)))
