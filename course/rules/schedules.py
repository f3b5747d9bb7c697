"""Rules for whole clusters under random schedules. Each runs once for every seed; see course/schedules."""

from course.schedules.run import Run


def survives_random_schedules(run: Run) -> None:
    """Raft's guarantees hold while threads pause, timers run out, and messages are lost, late or repeated (§5.6)."""
    run.play()


def survives_random_crashes(run: Run) -> None:
    """Raft's guarantees hold in random schedules in which nodes are also killed, or lose their power (§5.5)."""
    run.play(crashes=True)


def reads_under_random_schedules(run: Run) -> None:
    """Reads are linearizable in random schedules, too (§8)."""
    run.play(stale_reads=False)
