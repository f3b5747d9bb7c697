"""Refuses the background work that can't be right under the web server uWSGI.

By default, uWSGI loads the application once, and forks its workers without telling Python. If another thread holds or
awaits the interpreter's lock at that moment, the worker hangs before it runs any of our code. So the process that forks
must have no thread of ours left once it has loaded the application. A call can't know whether the program will end its
thread in time, so that is judged at the end of the loading.
"""

from __future__ import annotations

import functools
import gc
import logging
import opcode
import os
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, NamedTuple

from ddb.errors import BadRequest
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
# The public methods that return while their thread still runs.
LASTING: Final = {"view", "on_change", "watch", "keep", "acquire", "campaign", "enter", "hold", "observe", "shares"}
ADVICE: Final = "Start uWSGI with --lazy-apps."
ENDING_S: Final = 5.0  # the end of the loading waits this long for threads that are about to end


def _server() -> Any:
    """The module that uWSGI builds into its Python, or None. A program may have a file of the same name."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "masterpid") else None


def will_fork() -> bool:
    """Whether uWSGI may fork this process without telling Python."""
    server = _server()
    if server is None or server.worker_id() or server.mule_id():
        return False
    if server.opt.get("py-call-uwsgi-fork-hooks") in (True, b"true", b"1"):
        return False
    if master := server.masterpid():
        return bool(master == os.getpid())
    return server.numproc > 1 or "daemonize2" in server.opt


def note_thread(thread: threading.Thread, end: Callable[[], None]) -> None:
    """Note that the client has started `thread`, which `end` asks to stop."""
    if will_fork() and (method := _called_method()) in LASTING:
        _loading.add(_Started(thread, end, f"uWSGI workers forked while the `{method}` thread is running could hang"))


@functools.cache
def _warn_once(text: str) -> None:
    _log.warning("%s. %s", text, ADVICE)


class _Started(NamedTuple):
    thread: threading.Thread
    end: Callable[[], None]
    danger: str  # if the thread outlasts the loading


class _Loading:
    """Lets the loading of the application fail if it leaves a thread behind.

    uWSGI has no hook between the loading and the fork. But the loading ends when the outermost frame returns, and
    Python tells that to a trace function. Tracing slows the program down, so it lasts only as long as the threads do.
    """

    def __init__(self) -> None:
        self._started: list[_Started] = []

    def add(self, started: _Started) -> None:
        """Check at the end of the loading that this thread has ended."""
        if threading.current_thread() is not threading.main_thread() or sys.gettrace() not in (None, self._on_call):
            _warn_once(
                f"If a ddb thread is still running after the application loads, {started.danger}"
            )  # don't displace a debugger
            return
        self._started.append(started)
        frame = sys._getframe()
        while frame.f_back is not None and not _is_launcher(frame.f_back):
            frame = frame.f_back
        frame.f_trace = self._on_outermost
        sys.settrace(self._on_call)

    def _on_call(self, frame: FrameType, event: str, argument: object) -> None:
        if not self._started:
            sys.settrace(None)
        elif not self._started[-1].thread.is_alive():
            self._started.pop()

    def _on_outermost(self, frame: FrameType, event: str, argument: object) -> Any:
        if event == "return":
            sys.settrace(None)
            left = self._end_threads()
            # A frame also "returns" if the program has raised an error of its own, which this must not hide.
            if left and opcode.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN"):
                raise BadRequest(f"The application left a ddb thread running after loading; {left[0].danger}. {ADVICE}")
        return self._on_outermost

    def _end_threads(self) -> list[_Started]:
        """Wait for the threads. Returns those that go on, and stops them, so that no lock stays held."""
        started, self._started = self._started, []
        gc.collect()  # this ends the views and watches that the program has dropped
        end_at = now() + ENDING_S
        for one in started:
            one.thread.join(max(end_at - now(), 0.0))
        for thread in threading.enumerate():  # those threads may have started others, as a view does for its watch
            if thread.name == "ddb-watch":
                thread.join(max(end_at - now(), 0.0))
        left = [one for one in started if one.thread.is_alive()]
        for one in left:
            one.end()
        return left


_loading: Final = _Loading()


def _is_launcher(frame: FrameType) -> bool:
    """Whether `frame` started uWSGI through the package `pyuwsgi`, and so is not part of the loading. A module that is
    being loaded may name that package too, for example if one file is both the application and its launcher."""
    is_being_loaded = frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") != "__main__"
    return "pyuwsgi" in frame.f_code.co_names and not is_being_loaded


def _called_method() -> str:
    """The name of the method through which the program has entered the client. Only the stack tells the program's own
    `acquire` from that of a `with` block."""
    name = ""
    frame: FrameType | None = sys._getframe()
    while frame is not None and (module := frame.f_globals.get("__name__") or "").startswith("ddb.client."):
        if module.startswith("ddb.client.generated."):
            name = frame.f_code.co_name
        frame = frame.f_back
    return name
