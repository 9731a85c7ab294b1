"""Serves `FindLinked`, and decides when the leaders' link indexes grow and shrink."""

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Final

from msgspec.structs import astuple, replace

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import DeferredAnswer, View
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.services.queues.dead_letters import MOVED
from broker.services.queues.finalize.pending import PendingFinalizations
from broker.services.queues.link_index import (
    ANY_VHOST,
    STEP,
    STEP_BYTES,
    LinkIndex,
    link_key,
    read_block,
)
from broker.services.queues.machine import QueueMachine
from broker.wire import linked as wire
from broker.wire import plans
from broker.wire.commands import OFFSET_BITS, Enqueue, decode, last_id
from broker.wire.features import Release
from broker.wire.pressure import MEMORY
from broker.wire.queues import DEATHS, Ending, MessageState, Seen, removal_reason
from broker.wire.task_ends import NAME_MAX
from raftlog.store_errors import CorruptRecord

BACKLOG_MIN: Final = 16_384
"""Number of unindexed messages that a node leaves for a search to index, which takes it 0.1 s."""
AGE_S: Final = 3
"""Approximate age at which a message is indexed without a search. Most are gone by then."""
FAR_BEHIND: Final = 50_000
"""With fewer unindexed messages, a tick takes only a quarter of a step, to keep latency low."""
REPLY_BYTES: Final = 1 << 20
PAGE_BYTES: Final = range(32 << 10, 512 << 10)
"""The pages of a reply share `REPLY_BYTES`, within these bounds."""
GROWTH_RESERVES: Final = 1.25
DROP_RESERVES: Final = 1.1
"""The free memory below which the indexes stop growing, and are dropped, as multiples of the amount
at which the node rejects messages. Searches then read the messages that no index has.
"""

_WAITING: Final = (MessageState.READY, MessageState.SCHEDULED)


def plan_linked(cluster: Cluster, caller: plans.Caller, operation: wire.FindLinked) -> plans.Gather:
    """Return the queries for one step of a search."""
    if why := cluster.lacks(Release.V0_6):
        raise plans.OperationRefused(Code.PRECONDITION_FAILED, why)
    plans.reject_if(plans.range_error(operation, (("limit", 1, wire.MESSAGES_MAX),)))
    ids, shards = operation.ids, range(1, cluster.config.shards)
    if len(ids) > wire.IDS_MAX or any(len(id) > NAME_MAX for id in ids):
        plans.reject_if(f"ids can have at most {wire.IDS_MAX} items of {NAME_MAX} characters each")
    cursors = operation.cursors or tuple(map(wire.Cursor, shards))
    if len({each.shard for each in cursors if each.shard in shards}) < len(cursors):
        plans.reject_if("`cursors` must be the `next` values from the previous pages of a search")
    size = min(max(REPLY_BYTES // len(cursors), PAGE_BYTES.start), PAGE_BYTES.stop)
    queries = [
        plans.make_query(
            each.shard,
            wire.LINKED,
            wire.LinkedQuestion(caller.vhost, ids, each, operation.limit, size),
        )
        for each in cursors
    ]
    # NOT_FOUND means that a shard has moved to another node, so the client retries.
    return plans.Gather(
        queries,
        lambda pages: p.Replied(operation.seq, pages),
        lambda code, text: code == Code.NOT_FOUND,
    )


@dataclass(slots=True)
class _LedShard:
    shard: Shard
    index: LinkIndex
    ends: deque[int]  #: the shard's last message ID in each of the last seconds

    @property
    def backlog(self) -> int:
        """The number of logged tasks that are old enough to be indexed."""
        keys = self.shard.machine[QueueMachine].view.task_keys
        return keys.count_between(self.index.last + 1, self.ends[0])


class LinkSearch:
    """Maintains and searches the link indexes of the shards that this node leads."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._led: dict[int, _LedShard] = {}
        self._is_behind = False

    def lead(self, shard: Shard) -> None:
        ends = deque([last_id(shard.applied)], maxlen=AGE_S + 1)
        self._led[shard.number] = _LedShard(shard, LinkIndex(shard), ends)

    def follow(self, number: int) -> None:
        self._led.pop(number, None)

    def run_maintenance(self) -> None:
        for led in self._led.values():
            led.ends.append(last_id(led.shard.applied))
            led.index.prune()
        self._is_behind = True  # until the next tick has checked

    def tick(self) -> None:
        """Index more of the largest backlog, or give up memory that messages need."""
        if not self._has_memory(GROWTH_RESERVES):
            for led in () if self._has_memory(DROP_RESERVES) else self._led.values():
                led.index = LinkIndex(led.shard)
        elif self._is_behind and self._led:
            backlogs = {number: led.backlog for number, led in self._led.items()}
            total = sum(backlogs.values())
            self._is_behind = total > BACKLOG_MIN
            if self._is_behind:
                led = self._led[max(backlogs, key=backlogs.__getitem__)]
                led.index.extend(led.ends[0], STEP if total >= FAR_BEHIND else STEP // 4)
                self._cluster.need_ticks()

    def _has_memory(self, reserves: float) -> bool:
        for gauge in self._cluster.pressure.report.gauges:
            if gauge.resource == MEMORY:
                return gauge.free >= reserves * gauge.reserve
        return True

    def search(self, view: View, question: wire.LinkedQuestion) -> wire.LinkedPage | DeferredAnswer:
        """Return the next messages that may name one of the IDs."""
        if (led := self._led.get(view.shard)) is None:
            return DeferredAnswer()  # the leader is changing, and the query is resent
        shard, index = led.shard, led.index
        number, after, until = astuple(question.cursor)
        until = min(until or last_id(shard.applied), last_id(shard.applied))
        keys = {link_key(id, vhost) for id in question.ids for vhost in (question.vhost, ANY_VHOST)}
        if after <= index.last and self._has_memory(GROWTH_RESERVES):
            index.extend(until, STEP)
        if after < index.last:
            ids, covered = list(index.find(keys, after, question.limit)), index.last
        else:  # memory is short, or an earlier leader had come further
            block = read_block(shard, after, until, STEP)
            ids, covered = block.find(keys, after, question.limit), block.high
        unindexed = self._count(shard, question.vhost, covered + 1, until)
        messages, last, damaged = self._read(shard, question, ids)
        if len(ids) == question.limit or (ids and last < ids[-1]):
            following = wire.Cursor(number, last, until) if last < until else None
        else:
            following = wire.Cursor(number, covered, until) if unindexed else None
        return wire.LinkedPage(messages, following, unindexed, damaged, self._cluster.unix_ms)

    def _count(self, shard: Shard, vhost: str, low: int, high: int) -> int:
        """Return the number of a virtual host's messages in a range that has any tasks."""
        view = shard.machine[QueueMachine].view
        if not view.task_keys.has_between(low, high):
            return 0
        queues = [each for each in view.all_queues() if each.vhost == vhost]
        count = sum(each.count_between(low, high) for each in queues)
        count += sum(each.transfers.count_leaving(each.id, low, high) for each in queues)
        return count + sum(
            pending.count_between(low, high) + sum(low <= id <= high for id in pending.out)
            for (owner, _), pending in view.pending_finalizations.items()
            if owner == vhost
        )

    def _read(
        self, shard: Shard, question: wire.LinkedQuestion, ids: list[int]
    ) -> tuple[list[wire.LinkedMessage], int, int]:
        """Read messages until the page is full.

        Return them, the last ID that was examined, and the number of damaged messages.
        """
        if not ids:
            return [], 0, 0
        found: list[wire.LinkedMessage] = []
        view, queue_by_id = shard.machine[QueueMachine].view, self._cluster.topology.queue_by_id
        size, read_max, id = 0, shard.bytes_read + STEP_BYTES, 0
        entry = published_ms = damaged = 0
        heirs = cache(partial(view.queues_with, ids[0], ids[-1]))
        pending = {
            name: each
            for (vhost, name), each in view.pending_finalizations.items()
            if vhost == question.vhost and (each.out or each.count_between(ids[0], ids[-1]))
        }
        for id in ids:
            try:
                data = shard.read_encoded_command(id, cache=False)
            except CorruptRecord:  # the scrubber reports corruption
                data, damaged = None, damaged + 1
            if data is None:
                continue
            message = decode(data)
            assert isinstance(message, Enqueue), (shard.number, id)
            if id >> OFFSET_BITS != entry:  # the members of a group share a few log entries
                entry, published_ms = id >> OFFSET_BITS, shard.machine.time_of(id)
            if not (places := view.locate(id, message.queues, heirs)):
                for each in self._removed(shard, pending, id, message):
                    found.append(each)
                    size += len(each.payload)
            for queue, seen in places:
                record = queue_by_id(queue)
                if record is not None and record.vhost == question.vhost:
                    found.append(_describe(record.name, seen, message, published_ms))
                    size += len(found[-1].payload)
            if size >= question.bytes_max or shard.bytes_read >= read_max:
                break
        return found, id, damaged

    def _removed(
        self, shard: Shard, pending: Mapping[str, PendingFinalizations], id: int, message: Enqueue
    ) -> Iterator[wire.LinkedMessage]:
        """Yield a message that was revoked, purged or merged, until it is in the task history."""
        records = list(map(self._cluster.topology.queue_by_id, message.queues))
        names = [each.name for each in records if each is not None]
        for name in names if all(records) else pending:  # a deleted queue has no record
            if name in pending and (ending := pending[name].ending_of(id)):
                seen = Seen(id, MessageState.READY, 0, revoked=ending[0] != Ending.MERGED)
                plain = replace(message, options=None)  # `Browse` does not show it
                found = _describe(name, seen, plain, shard.machine.time_of(id))
                yield replace(found, removal=removal_reason(*ending))


def _describe(queue: str, seen: Seen, message: Enqueue, published_ms: int) -> wire.LinkedMessage:
    payload, options, body_bytes = message.payload, message.options or (), 0
    is_plain = seen.state in _WAITING and not (seen.held or seen.call_ids)
    if not is_plain or DEATHS in options or MOVED in options:
        payload = b""
    elif len(payload) > 2 * wire.BODY_BYTES_MAX:
        content = p.content_of(payload)
        body_bytes, content.body = len(content.body), content.body[: wire.BODY_BYTES_MAX]
        try:
            payload = p.encode_content(content)
        except p.UNENCODABLE:  # its headers are nested too deeply
            payload = b""
    return wire.LinkedMessage(
        queue,
        seen,
        message.exchange,
        message.routing_key,
        published_ms,
        len(message.payload),
        body_bytes,
        payload,
    )
