"""Refuses the background work that can't be right under the web server uWSGI.

By default, uWSGI loads the application once, and forks its workers without telling Python. If another thread holds or
awaits the interpreter's lock at that moment, the worker hangs before it runs any of our code. So the process that forks
must have no thread of ours left once it has loaded the application. A `with` block may have one, because it ends it.

Without `--enable-threads`, a worker's threads run only during a request. That is enough for a lock within a request.
But a view would give each request the keys that the previous one saw.
"""

from __future__ import annotations

import os
import sys
from types import FrameType
from typing import Any, Final

from ddb.errors import BadRequest

# The public methods whose thread must run between requests, and all those that return while their thread still runs.
FOLLOWING: Final = {"view", "on_change"}
LASTING: Final = FOLLOWING | {"watch", "keep", "acquire", "campaign", "enter", "hold", "observe", "shares"}
ADVICE: Final = "Start uWSGI with --enable-threads --lazy-apps."


def _server() -> Any:
    """The module that uWSGI builds into its Python, or None. A program may have a file of the same name."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "masterpid") else None


def will_fork() -> bool:
    """Whether uWSGI may fork this process without telling Python."""
    server = _server()
    if server is None or server.worker_id() or server.mule_id():
        return False
    if server.has_threads and server.opt.get("py-call-uwsgi-fork-hooks") in (True, b"true", b"1"):
        return False
    if master := server.masterpid():
        return bool(master == os.getpid())
    return server.numproc > 1 or "daemonize2" in server.opt


def check_new_thread() -> None:
    """Raise BadRequest if the method that the program is calling must not start a thread here."""
    server = _server()
    if server is None:
        return
    method = _called_method()
    if method in LASTING and will_fork():
        raise BadRequest(f"`{method}` starts a thread, and the workers that uWSGI then forks could hang. {ADVICE}")
    if method in FOLLOWING and not server.has_threads:
        raise BadRequest(f"`{method}` would fall behind, because uWSGI stops threads between requests. {ADVICE}")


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
