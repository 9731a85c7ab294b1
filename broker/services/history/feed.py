"""Serves `FollowRuns`, which reads each shard's history forward from a row number."""

import struct
from typing import Final
from zlib import crc32

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.services.history.blocks import BLOCK_ROWS, decode_block, decode_open_rows
from broker.services.history.machine import TaskMachine
from broker.services.history.summaries import block_of
from broker.wire import plans
from broker.wire.base import Replied
from broker.wire.features import Release
from broker.wire.run_feed import FollowedRun, FollowedRuns, FollowRuns
from broker.wire.tasks import EndedTask

FEED: Final = "task.feed"
BEHIND_ROWS_MAX: Final = 100_000
"""Number of unread rows in a shard beyond which a reader skips to the newest one, with a gap."""
_NOW: Final = 0  #: rows are numbered from 1


class FeedQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The per-shard query for `FollowRuns`. Its response is a `FollowedRuns` with one cursor."""

    vhost: str
    checksums: bytes
    first: int


_decode_step = msgspec.msgpack.Decoder(FollowedRuns).decode


def plan_feed(cluster: Cluster, caller: plans.Caller, operation: FollowRuns) -> plans.Gather:
    """Validate a `FollowRuns`, and return its shard queries."""
    if why := cluster.lacks(Release.V0_6):
        raise plans.OperationRefused(Code.PRECONDITION_FAILED, why)
    shards = range(1, cluster.config.shards)
    if len(operation.checksums) % 4:
        plans.reject_if("`checksums` must have 4 bytes for each ID")
    if operation.after and len(operation.after) != len(shards):
        plans.reject_if("`after` must be the `next` value from an earlier response of this cluster")

    def join(answers: list[msgspec.Raw]) -> Replied:
        steps = list(map(_decode_step, answers))
        whole = FollowedRuns(
            [run for step in steps for run in step.runs],
            tuple(step.next[0] for step in steps),
            any(step.has_more for step in steps),
            any(step.has_gap for step in steps),
        )
        return Replied(operation.seq, whole)

    queries = [
        plans.make_query(shard, FEED, FeedQuestion(caller.vhost, operation.checksums, first))
        for shard, first in zip(shards, operation.after or [_NOW] * len(shards), strict=True)
    ]
    # NOT_FOUND means that a shard has moved to another node, so the client retries.
    return plans.Gather(queries, join, lambda code, text: code == Code.NOT_FOUND)


def read_feed(shard: Shard, question: FeedQuestion) -> FollowedRuns:
    """Return the matching runs among the next rows, of which it reads fewer than two blocks."""
    history = shard.machine[TaskMachine].history
    at = question.first or history.next
    oldest = max(history.complete_from, history.next - BEHIND_ROWS_MAX)
    if history.is_off or not oldest <= at <= history.next:  # a restore lowers the numbers
        return FollowedRuns([], (history.next,), has_more=False, has_gap=True)
    rows: list[EndedTask] = []
    while at < history.next and len(rows) < BLOCK_ROWS:
        if (index := history.block_index(at)) is None:
            more = decode_open_rows(
                history.rows[at - history.first : at - history.first + BLOCK_ROWS]
            )
        else:
            block = block_of(shard, history.ids[index])
            more = decode_block(block.value)[at - block.first :]
        rows += more
        at += len(more)
    return FollowedRuns(_matching(rows, question), (at,), has_more=at < history.next, has_gap=False)


def _matching(rows: list[EndedTask], question: FeedQuestion) -> list[FollowedRun]:
    ends = [row.end for row in rows if row.vhost == question.vhost]
    if not ends:
        return []
    wanted = frozenset(struct.unpack(f"<{len(question.checksums) // 4}I", question.checksums))
    runs = []
    for end in ends:
        named = {end.task_id, end.group_id}
        for follower in end.followers:
            named.update(follower.ids)
        if ids := [id for id in named if id and crc32(id.encode()) in wanted]:
            flags = bool(end.message), bool(end.followers)
            runs.append(FollowedRun(end.task_id, end.task, end.state, *flags, tuple(sorted(ids))))
    return runs
