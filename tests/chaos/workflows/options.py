"""The options of a run, and their command line."""

from __future__ import annotations

import argparse
from dataclasses import dataclass, fields

from tests.chaos.workflows.plan import TIME_LIMITS, FaultKind

FAULT_NAMES = [kind.value for kind in FaultKind]


@dataclass(frozen=True)
class Options:
    seed: int = 1
    nodes: int = 3
    workflows: int = 72
    only: int | None = None
    pool: str = "prefork"
    tasks: str = "sync"
    broker: str = "raftmq"
    backend: str = "raftmq"
    faults: tuple[str, ...] = ("all",)
    old_workers: int = 0
    upgrade: str = "finalized"

    def __post_init__(self) -> None:
        has_other_faults = self.fault_kinds - {FaultKind.PROCESS}
        if self.broker == "redis" and (has_other_faults or self.backend == "raftmq"):
            raise ValueError("--broker redis needs --faults none or process, and another --backend")
        if self.pool != "prefork" and self.fault_kinds & {*TIME_LIMITS}:
            raise ValueError("time limits need --pool prefork")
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


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that only this run has. Those that are not given are left out."""
    group = parser.add_argument_group("workflows", argument_default=argparse.SUPPRESS)
    add = group.add_argument
    add("--workflows", type=int, help=f"number of workflows per seed ({Options.workflows})")
    add("--only", type=int, help="run only the workflow with this number")
    add("--pool", choices=["prefork", "threads", "gevent"])
    add("--tasks", choices=["sync", "async"], help="async runs the steps as coroutines")
    add("--broker", choices=["raftmq", "redis"], help="redis checks the model, or is a peer")
    add("--backend", choices=["raftmq", "redis", "django"], help="the result backend")
    add("--faults", nargs="+", choices=["all", "none", *FAULT_NAMES], help="kinds of fault (all)")
    add("--old-workers", type=int, choices=[0, 1, 2], help="how many of the three run 0.4.0")
    add("--upgrade", choices=["finalized", "held"], help="held keeps the features of 0.4.0")


def given_options(given: argparse.Namespace) -> dict[str, object]:
    """Return the arguments for `Options` that the command line has."""
    names = {field.name for field in fields(Options)}
    chosen = {name: value for name, value in vars(given).items() if name in names}
    return {k: tuple(v) if isinstance(v, list) else v for k, v in chosen.items()}
