"""The options of a run."""

from dataclasses import dataclass

from tests.chaos.tasks.workers import SLOTS

BACKENDS = ("raftmq", "redis", "none")
WORKERS_OF_ONE_POOL = 3


@dataclass(frozen=True)
class Options:
    seed: int = 1
    pool: str = "all"
    backend: str = "raftmq"
    grace: float = 10.0  #: `silence_grace`, whose default of 75 s leaves little time for faults

    def __post_init__(self) -> None:
        if self.backend not in BACKENDS:
            raise ValueError("tasks needs --backend raftmq, redis or none")

    @property
    def pools(self) -> list[str]:
        return [*SLOTS] if self.pool == "all" else [self.pool] * WORKERS_OF_ONE_POOL
