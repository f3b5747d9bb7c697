"""A simulated process: one running copy of the program.

All copies share one Python interpreter, but each has its own global variables, arguments, environment, output, working
directory and imported modules. `enter` swaps these in whenever the scheduler switches to a different process.
"""

import builtins
import importlib.machinery
import io
import itertools
import os
import resource
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, ClassVar

from course.simulation import files, unsimulated
from course.simulation.connections import network
from course.simulation.program import program
from course.simulation.scheduler import Owner, Task, scheduler

OWN_LIBRARY = "logging"  # `logging` keeps its settings in globals, so each process imports its own copy
CORES = 4  # the reported CPU count, which determines the default size of a thread pool
PYTHONS_LIBRARY = str(Path(os.__file__).parent)

_real_chdir, _real_print = os.chdir, print
_environ: Any = os.environ
_environb: Any = os.environb  # `environ` and `environb` share one underlying dictionary
_first_environment = _environ._data
_entered: Process | None = None  # the process that ran most recently


class Process(Owner):
    """Runs the program with `arguments`. It provides the `subprocess.Popen` methods that the checker needs."""

    # An optional hook that receives everything a process prints, along with the name of the process.
    on_output: ClassVar[Callable[[str, bytes], object] | None] = None
    _pids = itertools.count(1001)

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        directory: Path,
        write: Callable[[bytes], object],
        excepthook: Callable[[threading.ExceptHookArgs], object],
        seed: object,
    ) -> None:
        super().__init__(name, seed)
        self.pid = next(self._pids)
        self.directory = str(directory)
        self.modules = {"__main__": ModuleType("__main__")}
        self.on_exit: Callable[[], object] = bool  # called if the process exits on its own
        # The number of imports in progress. Python holds a real lock during an import, so threads must not be paused.
        self.imports = 0
        streams = [io.TextIOWrapper(_Pipe(write), "utf-8", "backslashreplace", write_through=True) for _ in range(2)]
        self._environment = dict(_first_environment)
        self._variables: list[Any] = [[program.path, *arguments], *streams, excepthook, _real_print]
        self._first_variables = self._variables
        scheduler.spawn(self, self._main)

    def _main(self) -> None:
        code, main = 0, self.modules["__main__"]
        main.__file__ = program.path
        try:
            exec(program.code_of(program.path), vars(main))
        except SystemExit as ending:
            if not isinstance(ending.code, int | None):
                print(ending.code, file=sys.stderr)
            code = ending.code if isinstance(ending.code, int) else int(ending.code is not None)
        except BaseException:
            traceback.print_exc()
            code = 1
        while others := [task.thread for task in self.tasks[1:] if not task.thread.daemon]:
            others[0].join()
        self.kill(code)

    def enter(self) -> None:
        """Swap in this process's global state, and save that of the process that ran last."""
        global _entered  # assigning to a class attribute would invalidate Python's caches for the class
        last, _entered = _entered, self
        if last is self:
            return
        if last is not None:
            last._variables = [sys.argv, sys.stdout, sys.stderr, threading.excepthook, builtins.print]
            for name in list(last.modules):
                if sys.modules.pop(name, None) is None:  # the module failed to import
                    del last.modules[name]
        sys.argv, sys.stdout, sys.stderr, threading.excepthook, builtins.print = self._variables
        _environ._data = _environb._data = self._environment
        sys.modules.update(self.modules)
        if last is None or last.directory != self.directory:
            _real_chdir(self.directory)

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is still running."""
        return self.returncode

    wait = poll

    def kill(self, code: int = -signal.SIGKILL) -> None:
        """Terminate the process immediately."""
        if self.returncode is None:
            self.returncode = code
            network.close_all_of(self)
            files.close_all_of(self)
        if scheduler.current.owner is self:
            self.on_exit()
            scheduler.pass_baton()  # never returns

    def send_signal(self, number: int) -> None:
        """Freeze the process with SIGSTOP, or resume it with SIGCONT."""
        parked = self.parked or []
        self.parked = parked if number == signal.SIGSTOP else None
        if self.parked is None:
            scheduler.wake(parked)

    def stuck_threads(self) -> list[str]:
        """Describe each thread that is in a busy loop, is waiting for a lock, or holds a lock that others need."""
        holders = [task.wanted_lock.holder for task in self.tasks if task.wanted_lock and task.wanted_lock.locked()]
        waiting = [task for task in self.tasks if task.wanted_lock or task.busy_loop is not None]
        tasks = [*holders, *waiting]  # list the lock holders before the threads that they block
        return list(dict.fromkeys(sentence for task in tasks for sentence in _why_stuck(task, task in holders)))


def _why_stuck(task: Task, keeps_others: bool) -> Iterator[str]:
    if task.is_done:
        yield "A thread exited without releasing the lock."
        return
    thread, calls = "A thread holds a lock and" if keeps_others else "A thread", program.calls(task.frame())
    if task.wanted_lock in task.locks:
        yield f"A thread is waiting for a lock that it already holds: {calls}."
    elif task.wanted_lock:
        yield f"{thread} is waiting for {'another one' if keeps_others else 'a lock'}: {calls}."
    elif task.busy_loop is not None:
        yield f"{thread} is spinning in a loop that never waits: {calls}."
    elif keeps_others:
        yield f"{thread} is waiting for something else: {calls}."


class _Pipe(io.RawIOBase):
    name = "<stdout>"

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._write = write

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._write(bytes(data))
        if Process.on_output:
            Process.on_output(scheduler.current.owner.name, bytes(data))
        return len(data)

    def fileno(self) -> int:
        return 1


def current() -> Process:
    """Return the process that is currently running."""
    owner = scheduler.current.owner
    assert isinstance(owner, Process)
    return owner


# --- imports --------------------------------------------------------------------------------------------------------


class _Importer:
    """Gives each process its own copy of the program's modules, and guards imports that could escape the simulation."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> Any:
        if not isinstance(scheduler.current.owner, Process):
            return None
        package = name.partition(".")[0]
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        if spec is None:
            # The installed module's real code might have created this submodule.
            if isinstance(sys.modules.get(package), unsimulated.InstalledModule):
                unsimulated.give_up(f"the installed module {package}")
            return None
        file = spec.origin or ""  # a namespace package has no file
        is_pythons = file.startswith(PYTHONS_LIBRARY) or (file and not file.endswith(".py"))
        if package == OWN_LIBRARY or name in unsimulated.FUNCTIONS or _is_installed(file) or not is_pythons:
            spec.loader = self  # type: ignore[assignment]
        return spec

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType | None:
        return unsimulated.InstalledModule(spec.name) if _is_installed(spec.origin or "") else None

    def exec_module(self, module: Any) -> None:
        process, name, file = current(), module.__name__, module.__spec__.origin
        if isinstance(module, unsimulated.InstalledModule):
            vars(module).setdefault("__path__", [])  # so that `find_spec` sees each import of a submodule
            return
        if name in unsimulated.FUNCTIONS:
            exec(_library_code(name, file), vars(module))
            unsimulated.guard(module)
            return
        process.modules[name] = module
        process.imports += 1
        try:
            if file:
                is_library = name.partition(".")[0] == OWN_LIBRARY
                exec(_library_code(name, file) if is_library else program.code_of(file), vars(module))
        finally:
            process.imports -= 1


def _is_installed(file: str) -> bool:
    return "-packages" in file and file not in program.codes


@cache
def _library_code(name: str, file: str) -> CodeType:
    code = importlib.machinery.SourceFileLoader(name, file).get_code(name)
    assert code is not None
    return code


def _chdir(path: Any) -> None:
    _real_chdir(path)
    current().directory = os.getcwd()


def _kill(real_kill: Callable[[int, int], None], pid: int, number: int) -> None:
    if (pid, number) == (os.getpid(), signal.SIGKILL):
        current().kill()
    real_kill(pid, number)


def _system(real_system: Callable[[str], int], command: str) -> int:
    return 0 if command in ("", "clear", "cls") else real_system(command)  # these only clear the terminal


def install() -> None:
    """Make functions such as `os.getpid` act on the current simulated process. Signal handlers are never called."""
    vars(os).update(_exit=lambda code: current().kill(code), abort=lambda: current().kill(-signal.SIGABRT))
    vars(os).update(getpid=lambda: getattr(scheduler.current.owner, "pid", 1), chdir=_chdir)
    vars(os).update(cpu_count=lambda: CORES, process_cpu_count=lambda: CORES)
    vars(os).update(kill=partial(_kill, os.kill), system=partial(_system, os.system))
    vars(resource).update(setrlimit=lambda *_: None)
    vars(signal).update(signal=lambda *_: signal.SIG_DFL, siginterrupt=lambda *_: None, set_wakeup_fd=lambda *_: -1)
    for name in [name for name in sys.modules if name.partition(".")[0] == OWN_LIBRARY]:
        del sys.modules[name]
    sys.path.insert(0, str(Path(program.path).parent))
    sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), _Importer())
