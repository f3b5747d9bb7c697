"""Writes to PostgreSQL servers and observes their roles, in threads, from the start of a test to its end."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import psycopg2

from tests.programs.postgresql import Member

PAUSE_S = 0.02

# A plain INSERT would fill the standby's log with errors.
SCHEMA = """
CREATE TABLE numbers (number bigint PRIMARY KEY);
CREATE FUNCTION insert_if_primary(number bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF pg_is_in_recovery() THEN RETURN false; END IF;
    INSERT INTO numbers VALUES (number);
    RETURN true;
END $$
"""


class Row(NamedTuple):
    """A row that `server` acknowledged."""

    number: int
    server: str
    at_s: float


class Sighting(NamedTuple):
    """`server` said that it is a primary."""

    server: str
    at_s: float


class Workload:
    """Offers rows to every server, whatever its role. One observer asks the servers in turn whether they are primary."""

    def __init__(self, members: list[Member]) -> None:
        self.acknowledged: list[Row] = []
        self.sightings: list[Sighting] = []
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._threads = ThreadPoolExecutor(len(members) + 1)
        self._tasks = [self._threads.submit(self._write, member) for member in members]
        self._tasks.append(self._threads.submit(self._observe, members))

    def primaries(self) -> list[str]:
        """The primaries, in the order in which they were seen. Two at once alternate: a, b, a, b."""
        return [server for server, _ in itertools.groupby(sighting.server for sighting in self.sightings)]

    def lost_at(self, member: Member) -> set[int]:
        """The acknowledged rows that `member` lacks."""
        acknowledged = {row.number for row in self.acknowledged}
        return acknowledged - {number for (number,) in member.query("SELECT number FROM numbers")}

    def is_served_by(self, member: Member, after_s: float) -> bool:
        """Whether `member` has both acknowledged a row and been seen as primary after that time."""
        return all(
            any(event.server == member.name and event.at_s > after_s for event in events)
            for events in (self.acknowledged, self.sightings)
        )

    def stop(self) -> None:
        """End the threads, and raise their errors. Stop the servers first: a commit waits for a standby for ever."""
        self._stopping.set()
        self._threads.shutdown()
        for task in self._tasks:
            task.result()

    def _write(self, member: Member) -> None:
        with contextlib.closing(_Connection(member)) as connection:
            while not self._stopping.wait(PAUSE_S):
                number = next(self._numbers)
                if connection.ask(f"SELECT insert_if_primary({number})"):
                    self.acknowledged.append(Row(number, member.name, time.monotonic()))

    def _observe(self, members: list[Member]) -> None:
        with contextlib.ExitStack() as stack:
            connections = {m.name: stack.enter_context(contextlib.closing(_Connection(m))) for m in members}
            while not self._stopping.wait(PAUSE_S):
                for server, connection in connections.items():
                    if connection.ask("SELECT NOT pg_is_in_recovery()"):
                        self.sightings.append(Sighting(server, time.monotonic()))


class _Connection:
    """A connection that is opened again after it broke."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._connection: Any = None

    def ask(self, statement: str) -> bool:
        """Whether the statement is committed and returns true."""
        try:
            if self._connection is None or self._connection.closed:
                self._connection = self._member.connect()
            with self._connection.cursor() as cursor:
                cursor.execute(statement)
                return cursor.fetchone() == (True,)
        except psycopg2.Error:
            return False

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
