"""The queries of the snapshot file seek what they want."""

from contextlib import closing

from ddb.storage import sqlite_snapshot
from ddb.storage.disk import Disk
from ddb.storage.snapshot_file import ENDS_AFTER
from ddb.storage.sqlite_rows import ENDS_FORMAT


def test_a_late_page_of_ends_costs_no_more_than_the_first(tmp_path):
    path = sqlite_snapshot.make_new(Disk(), tmp_path / "state.db")
    with closing(sqlite_snapshot.connect(Disk(), path)) as connection:
        connection.execute("BEGIN")
        sqlite_snapshot.raise_format(connection, path, ENDS_FORMAT)
        ends = [(1 + number // 5000, f"k{number:05}") for number in range(10_000)]
        connection.executemany("INSERT INTO kv (ends, key) VALUES (?, ?)", ends)

        def steps_after(position):
            steps = []
            connection.set_progress_handler(lambda: steps.append(1), 10)
            assert connection.execute(ENDS_AFTER, ends[position]).fetchall() == ends[position + 1 : position + 501]
            return len(steps)

        assert steps_after(9000) < 1.2 * steps_after(0)
        ((*_, plan),) = connection.execute(f"EXPLAIN QUERY PLAN {ENDS_AFTER}", ends[0])
        assert "INDEX expiring ((ends,key)>(?,?))" in plan
