"""A PostgreSQL server under Patroni, configured by patroni.yml."""

from __future__ import annotations

import contextlib
import secrets
import signal
from pathlib import Path
from string import Template
from typing import Any

import psutil
import psycopg2
import pytest

from tests.programs import installed
from tests.programs.running import Program
from tests.programs.unprivileged import Account
from tests.support.consul import Front
from tests.support.harness import hold_port, wait

TTL_S = 20  # the least that Patroni allows
PASSWORD = secrets.token_hex()


class Member:
    """One host of a Patroni cluster: Patroni, its PostgreSQL server and its `front`."""

    def __init__(self, name: str, front: Front, account: Account, logs: Path) -> None:
        postgres = installed.find("postgres")
        if not account.can_run(postgres, "--version"):
            pytest.fail(f"An unprivileged user can't run {postgres}: install PostgreSQL for all users.", pytrace=False)
        self.name = name
        self.front = front
        self._account = account
        self._log_path = logs / f"{name}.out"
        self._directory = account.new_directory()
        self._port = hold_port(self, "127.0.0.1")
        settings = Template(Path(__file__).with_name("patroni.yml").read_text()).substitute(
            name=name,
            front=front.address,
            api_port=hold_port(self, "127.0.0.1"),
            port=self._port,
            ttl_s=TTL_S,
            directory=self._directory,
            bin_dir=postgres.parent,
            password=PASSWORD,
        )
        account.write(self._directory / "patroni.yml", settings)

    def start(self) -> None:
        """Start Patroni, which starts PostgreSQL."""
        command = self._account.python, "-m", "patroni", "patroni.yml"
        self.patroni = Program(self._log_path, *command, cwd=self._directory, **self._account.options)

    def kill(self) -> None:
        """kill -9 Patroni and every process of PostgreSQL."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """End both at once, but let PostgreSQL free its shared memory, which would outlive kill -9."""
        self._end(signal.SIGQUIT)

    def connect(self) -> Any:
        """A connection on which each statement commits. Raises psycopg2.Error."""
        connection = psycopg2.connect(
            host="127.0.0.1", port=self._port, user="postgres", password=PASSWORD, connect_timeout=5
        )
        connection.autocommit = True
        return connection

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """The rows that a statement returns. Raises ConnectionError, which `wait` takes for "not yet"."""
        try:
            with contextlib.closing(self.connect()) as connection, connection.cursor() as cursor:
                cursor.execute(statement)
                return cursor.fetchall() if cursor.description else []
        except psycopg2.OperationalError as error:
            raise ConnectionError(str(error)) from error

    def is_primary(self) -> bool:
        return self.query("SELECT pg_is_in_recovery()") == [(False,)]

    def timeline(self) -> int:
        """The timeline that this primary writes. Each promotion begins a new one."""
        [(file_name,)] = self.query("SELECT pg_walfile_name(pg_current_wal_lsn())")
        return int(file_name[:8], 16)

    def _end(self, signal_number: int) -> None:
        self.patroni.kill()
        processes = self._suspend_postgres()
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal_number)
                process.resume()
        wait(lambda: not any(map(_is_running, processes)), 60, f"{self.name} is gone")

    def _suspend_postgres(self) -> list[psutil.Process]:
        """Return PostgreSQL's processes. They leave Patroni's process group, so only the pid file leads to them."""
        data = self._directory / "data"
        try:
            pid = int((data / "postmaster.pid").read_text().partition("\n")[0])
            server = psutil.Process(abs(pid))  # negative during crash recovery in single-user mode
            if str(data) not in server.cmdline():  # the file is stale
                return []
            server.suspend()  # so that it starts no further process
            return [server, *server.children(recursive=True)]
        except FileNotFoundError, ValueError, psutil.NoSuchProcess:
            return []


def _is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
