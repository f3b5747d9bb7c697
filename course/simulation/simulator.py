"""The entry point to the simulation. The caller's own threads, clocks and sockets remain real."""

import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from course.simulation.worker import Died

ROOT = Path(__file__).resolve().parents[2]
START = "from course.simulation.worker import main; main()"

PYTHON = ["/bin/sh", "-c", 'exec "$0" "$@"', sys.executable]
"""A command that starts Python through a shell, to hide it from an editor's debugger.

The debugger would otherwise attach to the process and add its own threads and sockets.
"""


class Simulator:
    """Starts a worker process that simulates one program.

    The worker imports `modules` for its jobs. It exits when this process does, even after `kill -9`.
    """

    def __init__(self, program: str, modules: Sequence[str] = (), environment: Mapping[str, str] = os.environ) -> None:
        reader, writer = os.pipe()
        self._worker = subprocess.Popen(
            [*PYTHON, "-P", "-c", START, str(reader), str(Path(program).resolve()), *modules],
            pass_fds=[reader],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**environment, "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"},
            process_group=0,  # shield the worker from Ctrl-C, which would stop it from removing its files
        )
        os.close(reader)
        self._orders = os.fdopen(writer, "wb")
        assert self._worker.stdin and self._worker.stdout
        self._jobs, self._outcomes = self._worker.stdin, self._worker.stdout

    def run[Result](self, work: Callable[[Path], Result], seed: int = 0) -> Result:
        """Start a new run whose first task calls `work` with an empty directory, and return the result.

        Both `work` and its result must be picklable. Raises Unsimulated or Died.
        """
        result: Result = self._exchange(self._jobs, (seed, work))
        return result

    def resume(self, order: object) -> Any:
        """Resume a run that called `scheduler.suspend`, and return its next result."""
        return self._exchange(self._orders, order)

    def _exchange(self, pipe: IO[bytes], message: object) -> Any:
        try:
            pickle.dump(message, pipe)
            pipe.flush()
            result, error = pickle.load(self._outcomes)
        except OSError, EOFError, ValueError, pickle.UnpicklingError:
            raise Died("The simulation was stopped.") from None
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        """Stop the worker and its current run. This is safe to call from another thread."""
        for pipe in (self._jobs, self._orders):
            with suppress(OSError):
                pipe.close()
        self._outcomes.close()
        self._worker.wait()
