"""Imports a recipe when a program first uses it, so that a short program starts quickly.

A first use may come at a moment when a plain import would hang or fail:

- After ddb was upgraded on the disk, or the program has lost its access to files. So ddb's code is read into memory
  now (process/own_code.py), and the standard modules that it needs are imported now, except those of `ddb.command`.
- In a signal handler or a finalizer that has interrupted the same import, and would find half a module. So signal
  handlers and garbage collection wait until the import has ended.
- In a child that was forked while a thread was importing. So a fork waits too.
- In `__del__` or a generator while Python exits, when it has dismantled its import system. So that is put back.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import hashlib  # noqa: F401
import logging  # noqa: F401
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any, Final

from ddb.process import own_code

_importing = threading.RLock()
_import_system: Final[dict[str, Any]] = {}  # attributes of `sys`, as they were when the exit began
_modules: Final[dict[str, ModuleType]] = {}


def _renew_lock() -> None:
    global _importing
    _importing = threading.RLock()  # the old one may not be held: uWSGI can run a child's hooks without the others


if hasattr(os, "register_at_fork"):  # Windows has no fork
    # This hook runs before the older one of `logging`, which takes a lock that the import needs.
    os.register_at_fork(
        before=lambda: _importing.acquire(), after_in_parent=lambda: _importing.release(), after_in_child=_renew_lock
    )


def importer(namespace: dict[str, Any], names: Mapping[str, str]) -> Callable[[str], Any]:
    """A `__getattr__` for the module whose globals are `namespace`. For each module that it may import, `names` has the
    names to take from there, separated by spaces."""
    homes = {name: module for module, listed in names.items() for name in listed.split()}
    if not own_code.keep_folders("client", "state", "util"):
        namespace.update({name: getattr(import_module(module), name) for name, module in homes.items()})

    def attribute(name: str) -> Any:
        if name not in homes:
            raise AttributeError(f"module {namespace['__name__']!r} has no attribute {name!r}")
        return namespace.setdefault(name, getattr(_import(homes[name]), name))

    return attribute


def _import(module: str) -> ModuleType:
    if sys.is_finalizing():
        vars(sys).update(_import_system)
        sys.modules.update(_modules)
    with _signals_postponed(), _importing, contextlib.ExitStack() as afterwards:
        if gc.isenabled():
            afterwards.callback(gc.enable)
            gc.disable()
        return import_module(module)


@contextlib.contextmanager
def _signals_postponed() -> Iterator[None]:
    """Run the program's signal handlers only after the block. Blocking the signals would not do, because Python also
    runs a handler if another thread has received its signal."""

    def postpone(handler: Callable[..., object], *arguments: object) -> None:
        arrived.callback(handler, *arguments)

    with contextlib.ExitStack() as arrived, contextlib.ExitStack() as replaced:
        for number in signal.valid_signals():
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                with contextlib.suppress(ValueError):  # handlers never interrupt this thread
                    signal.signal(number, partial(postpone, handler))
                    replaced.callback(signal.signal, number, handler)
        yield


@atexit.register
def _remember_import_system() -> None:
    for name in ("path", "meta_path", "path_hooks", "path_importer_cache"):
        _import_system[name] = getattr(sys, name)
    for name, module in list(sys.modules.items()):
        package = name.partition(".")[0]
        if package == "ddb" or package in sys.stdlib_module_names:  # the program's own modules must still be freed
            _modules[name] = module
