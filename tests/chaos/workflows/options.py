"""The options of a run."""

from dataclasses import dataclass, fields

from tests.chaos.workflows.plan import TIME_LIMITS, FaultKind

FAULT_NAMES = [kind.value for kind in FaultKind]
ACKS = ("stock", "late", "safe")
"""Celery's defaults, `task_acks_late` alone, and `safe_defaults`."""


@dataclass(frozen=True)
class Options:
    seed: int = 1
    nodes: int = 3
    workflows: int = 72
    only: int | None = None
    pool: str = "prefork"
    slots: int | None = None
    acks: str = "stock"
    tasks: str = "sync"
    broker: str = "raftmq"
    backend: str = "raftmq"
    results: str = "stored"
    cancels: float = 0
    faults: tuple[str, ...] = ("all",)
    old_workers: int = 0
    upgrade: str = "finalized"

    def __post_init__(self) -> None:
        if self.pool not in ("prefork", "threads", "gevent") or self.backend == "none":
            raise ValueError("workflows need --pool prefork, threads or gevent, and a --backend")
        can_keep = self.broker == "raftmq" and not self.old_workers and self.upgrade != "held"
        if self.acks != "safe" and self.fault_kinds and not can_keep:
            raise ValueError("--broker redis, --old-workers and --upgrade held need --acks safe")
        if not 0 <= self.cancels <= 1 or (self.cancels and (self.slots or not can_keep)):
            raise ValueError("--cancels is a share, for current workers and nodes without --slots")
        has_other_faults = self.fault_kinds - {FaultKind.PROCESS}
        if self.broker == "redis" and (has_other_faults or self.backend == "raftmq"):
            raise ValueError("--broker redis needs --faults none or process, and another --backend")
        if self.pool != "prefork" and self.fault_kinds & {*TIME_LIMITS}:
            raise ValueError("time limits need --pool prefork")
        if self.slots and (
            self.old_workers or self.only is not None or self.workflows < self.slots
        ):
            raise ValueError("--slots needs as many --workflows, and no --only or --old-workers")
        if self.pool == "gevent" and self.tasks == "async":
            raise ValueError("--tasks async needs --pool prefork or threads")

    @property
    def fault_kinds(self) -> frozenset[FaultKind]:
        if "all" in self.faults:
            return frozenset(FaultKind) - {*(() if self.pool == "prefork" else TIME_LIMITS)}
        return frozenset(FaultKind(name) for name in self.faults if name != "none")

    def command(self) -> str:
        """Return the command that runs this seed."""
        words = ["python -m tests.chaos workflows --seconds 0"]
        for field in fields(self):
            if (value := getattr(self, field.name)) != field.default or field.name == "seed":
                values = value if isinstance(value, tuple) else [str(value)]
                words += [f"--{field.name.replace('_', '-')}", *values]
        return " ".join(words)
