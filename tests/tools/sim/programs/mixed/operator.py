"""An operator who works on the keys of running programs, with the real commands of `ddb`."""

from __future__ import annotations

import asyncio
import contextlib
import random
import tempfile
from typing import TYPE_CHECKING, Any

from ddb import aio
from ddb.tools.cli.console import CONDITION_NOT_MET, NOT_FOUND, OK
from tests.support.sim_commands import run_command
from tests.tools.sim.programs.mixed.history import Command
from tests.tools.sim.programs.mixed.objects import OBJECT

if TYPE_CHECKING:
    from tests.tools.sim.programs.mixed.workload import Mixed

HOST = "operator"
WORKS = "a command fails only if a fault is in its way"


class Operator:
    """Runs one command after the other. Each run has its own mix of commands."""

    def __init__(self, workload: Mixed, rng: random.Random) -> None:
        self._workload = workload
        self._run = workload.run
        self._history = workload.history
        self._rng = rng
        self._prefixes = [prefix for feature in workload.features for prefix in feature.prefixes]
        self._folder = ""
        self._files: list[str] = []

    async def work(self, until_at: float) -> None:
        sim, rng = self._run.sim, self._rng
        sim.set_round_trip(HOST, rng.choice([0.0, 0.05, self._run.conditions.round_trip_s]))
        actions = [self._delete_key, self._delete_prefix, self._revoke, self._undo_any, self._undo_any, self._import]
        weights = [rng.choice([1, 1, 4]) for _ in actions]
        with tempfile.TemporaryDirectory() as self._folder:
            while sim.now < until_at:
                await asyncio.sleep(rng.choice([0.02, 0.2, 0.5, 1.0]))
                if self._history.catch_up():
                    await rng.choices(actions, weights)[0]()

    async def _delete_key(self) -> None:
        # A replicated object is only ever deleted as a whole.
        prefix = self._rng.choice(self._prefixes)
        if keys := [key for key in self._history.live if key.startswith(prefix) and prefix != OBJECT]:
            chosen = self._rng.choice(keys)
            await self._do(Command(["del", chosen], lambda key: key == chosen))

    async def _delete_prefix(self) -> None:
        prefix = self._rng.choice([*self._prefixes, "ddb/"])
        await self._do(Command(["del", "--prefix", prefix], lambda key: key.startswith(prefix)))

    async def _revoke(self) -> None:
        with contextlib.suppress(aio.DdbError):
            async with self._run.sim.connect() as db:
                leases = await db.call({"op": "lease_list"})
            if leases["leases"]:
                lease = self._rng.choice(leases["leases"])["lease"]
                self._workload.revoked.add(lease)
                await self._do(Command(["lease", "revoke", str(lease)]))

    async def _undo_any(self) -> None:
        """Undo one of the operator's own last revisions, or a range of anybody's."""
        rng, changes = self._rng, self._history.changes
        own = [change for change in changes if change.command]
        if own and rng.random() < 0.3:
            first = last = rng.choice(own[-3:]).rev
        else:
            first = rng.choice(changes[-rng.choice([4, 15, 60]) :]).rev
            last = rng.choice([self._history.rev, rng.randint(first, self._history.rev)])
        await self.undo(first, last, rng.choice(["", "", rng.choice(self._prefixes)]))

    async def undo(self, first: int, last: int, prefix: str = "") -> None:
        words = ["undo", f"{first}-{last}", "--yes", "--json", *["--prefix", prefix] * bool(prefix)]
        words += ["--skip-changed"] * (self._rng.random() < 0.7)
        undo = Command(words, prefix=prefix, revisions=range(first, last + 1))
        code = await self._do(undo)
        if code in (OK, NOT_FOUND) or (code == CONDITION_NOT_MET and "--skip-changed" in words):
            self._workload.check_undo(undo)

    async def _import(self) -> None:
        """Import an earlier export or backup, or make one."""
        rng = self._rng
        if not self._files or rng.random() < 0.25:
            name = rng.choice(["export", "export", "backup"])
            file = f"{self._folder}/{name}-{self._history.rev}-{len(self._history.commands)}"
            if await self._do(Command([name, file])) == OK:
                self._files.append(file)
            return
        prefix = rng.choice(["", rng.choice(self._prefixes)])
        # "Don't call an object while it is being imported" (docs/python-replicated.md)
        if not (OBJECT.startswith(prefix) and self._workload.object_users):
            which = ["--prefix", prefix] if prefix else ["--all"]
            await self._do(Command(["import", rng.choice(self._files), "--restart", *which], prefix=prefix))

    async def _do(self, command: Command) -> int:
        """Run `command` with a new client, and return its exit code."""
        run = self._run
        self._history.catch_up()
        self._history.commands.append(command)
        command.began_at = run.sim.now
        self._note(f"runs ddb {' '.join(command.words)}")
        async with run.sim.connect(timeout_s=30) as db:
            _note_sessions(db, command.sessions)
            result = await run_command(db, command.words, self._rng)
        self._history.catch_up()
        command.result = result
        self._note(f"gets exit code {result.code}: {result.stderr!r}")
        had_fault = any(one.program is None and one.over_at > command.began_at for one in run.faults.troubles)
        has_ended = command.words[0] == "lease" and "lease_grant" in result.stderr
        self._workload.require(
            result.code in (OK, NOT_FOUND, CONDITION_NOT_MET) or had_fault or has_ended, WORKS, result
        )
        return result.code

    def _note(self, text: str) -> None:
        self._run.note(HOST, text.replace(f"{self._folder}/", ""))


def _note_sessions(db: aio.Client, sessions: set[int]) -> None:
    """Add each session in which `db` writes to `sessions`. The history names the session of each change."""
    call = db._connections.call

    def noting(request: dict[str, Any], *args: Any, **options: Any) -> Any:
        if "seq" in request:
            sessions.add(request["client"])
        return call(request, *args, **options)

    db._connections.call = noting
