"""Validates the scans for tasks and chords, sends them to the shards, and merges the responses."""

from heapq import merge
from itertools import islice
from typing import Final

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.errors import Code
from broker.wire import live_tasks as wire
from broker.wire import plans
from broker.wire.base import Replied, convert_struct
from broker.wire.features import Release
from broker.wire.live_tasks import CURSOR_WIDTH, ScannedTasks, ScanStep, ScanTasks, Stage
from broker.wire.task_ends import MESSAGE_MAX, NAME_MAX

type Cursors = dict[int, tuple[int, int, int] | None]
"""The position of each unfinished shard, or None to start at the beginning."""

_START: Final = (0, 0, 0)
_decode_step = msgspec.msgpack.Decoder(ScanStep).decode


def plan_scan(cluster: Cluster, caller: plans.Caller, operation: ScanTasks) -> plans.Gather:
    """Return the queries for one step of a scan."""
    plans.reject_if(plans.range_error(operation, (("limit", 0, wire.ROWS_MAX),)))
    for name, value in msgspec.structs.asdict(operation.filter).items():
        most = MESSAGE_MAX if name == "text" else NAME_MAX
        if isinstance(value, str) and len(value) > most:
            plans.reject_if(f"{name} has {len(value)} characters; at most {most} are allowed")
    cursors = _cursors(operation.after, range(1, cluster.config.shards))

    def join(answers: list[msgspec.Raw]) -> Replied:
        steps = dict(zip(cursors, map(_decode_step, answers), strict=True))
        return Replied(operation.seq, _merged(operation, cursors, steps, cluster.unix_ms))

    queries = [
        plans.make_query(
            shard, wire.SCAN, convert_struct(wire.ScanQuestion, operation, caller, after=after)
        )
        for shard, after in cursors.items()
    ]
    # NOT_FOUND means that a shard has moved to another node, so the client retries.
    return plans.Gather(queries, join, lambda code, text: code == Code.NOT_FOUND)


def plan_chord_scan(
    cluster: Cluster, caller: plans.Caller, operation: wire.ScanChords
) -> plans.Query:
    if why := cluster.lacks(Release.V0_6):
        raise plans.OperationRefused(Code.PRECONDITION_FAILED, why)
    bounds = ("shard", 1, cluster.config.shards - 1), ("after", 0, 1 << 62), ("span", 0, 1 << 62)
    plans.reject_if(plans.range_error(operation, bounds))
    question = convert_struct(wire.ChordsQuestion, operation, caller)
    return plans.make_query(operation.shard, wire.SCAN_CHORDS, question)


def _cursors(after: tuple[int, ...], shards: range) -> Cursors:
    if not after:
        return dict.fromkeys(shards)
    parts = [after[at : at + CURSOR_WIDTH] for at in range(0, len(after), CURSOR_WIDTH)]
    if len(after) % CURSOR_WIDTH or any(part[0] not in shards for part in parts):
        plans.reject_if("`after` must be the `next` value from an earlier page of this list")
    return {shard: (due_ms, id, queue) for shard, due_ms, id, queue in parts}


def _merged(
    operation: ScanTasks, cursors: Cursors, steps: dict[int, ScanStep], now_ms: int
) -> ScannedTasks:
    """Return the first rows of all shards, with a cursor that resumes after them.

    A shard that has spent its budget does not hold back the others, because a rare match would
    otherwise wait for a scan of the longest queue. Order across shards is then approximate.
    """
    is_delayed = operation.stage is Stage.DELAYED
    ordered = merge(
        *(
            [
                (position[0] if is_delayed else row.sent_ms, shard, number)
                for number, (row, position) in enumerate(
                    zip(step.found.rows, step.positions, strict=True)
                )
            ]
            for shard, step in steps.items()
        )
    )
    whole, taken = ScannedTasks(now_ms=now_ms), dict.fromkeys(steps, 0)
    for _, shard, number in islice(ordered, operation.limit):
        whole.rows.append(steps[shard].found.rows[number])
        taken[shard] += 1
    following: list[int] = []
    for shard, step in steps.items():
        found, count = step.found, taken[shard]
        whole.scanned += found.scanned
        whole.matched += found.matched
        whole.retries += found.retries
        whole.candidates += found.candidates
        if count < len(found.rows):
            following += (
                shard,
                *(step.positions[count - 1] if count else cursors[shard] or _START),
            )
        elif found.next is not None:
            following += (shard, *found.next)
    whole.next = tuple(following) or None
    return whole
