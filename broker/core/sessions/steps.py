"""Runs work that grows with the size of the cluster in short steps, one per loop iteration.

Unlike a search, a step is not followed by a pause on a busy node: it is shorter, and a peer may be
waiting for the whole job with a timeout.
"""

from collections import deque
from collections.abc import Iterator

from broker.core.cluster.cluster import Cluster


class StepRunner:
    """Runs jobs one after another. A job is a generator that yields between its steps.

    Entries may be applied between two steps, so a job must not keep an iterator over live state.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._jobs: deque[Iterator[None]] = deque()

    def __len__(self) -> int:
        """Return the number of unfinished jobs."""
        return len(self._jobs)

    def start(self, job: Iterator[None]) -> None:
        """Queue a job. If it is the only one, its first step runs before this returns."""
        self._jobs.append(job)
        if len(self._jobs) == 1:
            self._step()

    def _step(self) -> None:
        try:
            next(self._jobs[0])
        except StopIteration:
            self._jobs.popleft()
        if self._jobs:
            self._cluster.steps.append(self._step)
            self._cluster.idle = False
