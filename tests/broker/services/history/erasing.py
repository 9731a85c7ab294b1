"""Erases runs in an in-process cluster, and reads the data that is left."""

import zlib

import msgspec

from broker import protocol as p
from broker.wire import commands as c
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


def live_data(cluster) -> bytes:
    """Return the state, blocks and pages of every replica, decompressed."""
    cluster.run(3)
    parts = []
    for shard in (engine.shards[1] for engine in cluster.engines.values()):
        parts.append(shard.machine.snapshot())
        for id in shard.machine.ids_between(0, c.last_id(shard.applied)):
            seal = shard.read_value_command(id)
            if isinstance(seal, c.HistorySeal):
                parts += [seal.summary, zlib.decompress(seal.value)]
            else:
                parts += map(zlib.decompress, msgspec.msgpack.decode(seal.value).values())
    return b" ".join(parts)
