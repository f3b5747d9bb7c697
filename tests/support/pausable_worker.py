"""A stand-in for a worker thread, for tests that control when each job runs and whether it fails."""

from tests.support.storing_member import at_once


class PausableWorker:
    """A `Background` that runs each job immediately. While it is paused, it queues jobs in `jobs` instead."""

    def __init__(self):
        self.jobs = []
        self._is_paused = False

    def __call__(self, work, done):
        self.jobs.append((work, done))
        if not self._is_paused:
            self.step()

    def pause(self):
        self._is_paused = True

    def step(self):
        """Run the oldest job."""
        at_once(*self.jobs.pop(0))

    def fail(self, error):
        """Fail the oldest job with `error`, without running it."""
        _, done = self.jobs.pop(0)
        done(None, error)

    def resume(self):
        for _ in range(100):
            if self.jobs:
                self.step()
        assert not self.jobs, "the work never ends"
        self._is_paused = False
