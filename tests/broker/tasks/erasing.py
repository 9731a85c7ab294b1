"""Helpers that erase task data through the operations of a `Worker`."""

from __future__ import annotations

import msgspec

from broker import protocol as p
from broker.wire.erasure import FoundErasable, Source
from broker.wire.task_ends import FAILED
from broker.wire.tasks import TaskFilter


def find(worker, source, **wanted):
    found, after = [], ()
    while after is not None:
        reply = worker.call(
            lambda seq, at=after: p.FindErasable(seq, source, TaskFilter(**wanted), at)
        )
        step = msgspec.convert(reply, FoundErasable)
        found, after = found + step.found, step.next
    return found


def start_erasure(worker, **wanted):
    runs = find(worker, Source.RUNS, **wanted)
    failed = [run for run in runs if run.state in FAILED] + find(
        worker, Source.LAST_ERRORS, **wanted
    )
    numbers = tuple((run.shard, run.number) for run in runs)
    errors = tuple({(run.shard, run.task, run.ended_ms) for run in failed})
    worker.call(lambda seq: p.EraseRuns(seq, numbers, errors))


def erase(cluster, worker, **wanted):
    start_erasure(worker, **wanted)
    cluster.run_until(lambda: not worker.tasks.size().erasures_pending)
