"""Paces deliveries so that a shard leader does not buffer too many message bodies at once.

A prefetch window counts messages, so a single log entry can assign a gigabyte to one worker.
Deliveries are therefore queued here, per session and without their bodies, while the tick's byte
budget is exhausted or while too much data is unsent on the session's connection or in total. Each
session still gets `SESSION_BYTES` per tick, until it reaches a message that exceeds this allowance.

A resent delivery cannot be queued, because the client recognizes it only until its `AttachSession`
is answered. It is skipped instead, and the client is asked to attach again. Until then, the client
keeps holding back the later deliveries that it has.
"""

import math
from collections.abc import Callable
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.notices import SessionNotifier
from broker.core.shard.applied_entry import AppliedEntry
from broker.protocol import MEMORY_SHARD, Replied, Resync
from broker.services.queues.machine import QueueMachine
from broker.wire.effects import Deliver
from broker.wire.queues import ATTACH_INCOMPLETE, Attach

TICK_BYTES_MAX: Final = 32 << 20
"""Maximum number of message bytes that a node delivers per tick.

The limit is lower if this exceeds a quarter of the node's buffer budget.
"""
SESSION_BYTES: Final = 256 << 10
"""Bytes that each session may still receive per tick after the budget is exhausted."""
RESYNC_MS: Final = 150
"""Minimum interval between the `Resync` notifications that ask clients to attach again.

A node ignores `AttachSession` operations that arrive more frequently.
"""

Send = Callable[[AppliedEntry, Deliver, float], int | None]
"""Sends a delivery and returns its size, or returns None if it exceeds the given size limit."""


class DeliveryPacer:
    def __init__(self, cluster: Cluster, relay: SessionNotifier, send: Send) -> None:
        self._cluster, self._relay, self._send = cluster, relay, send
        self._left = TICK_BYTES_MAX
        #: connections with too much unsent data; see `Cluster.unsent_bytes`
        self._congested: set[bytes | str] = set()
        self._has_unsent = False
        self._beyond: dict[int, int] = {}  #: bytes sent over budget in this tick, by session
        self._waiting: dict[tuple[int, int], dict[tuple[int, int], Deliver]] = {}
        """Queued deliveries by (shard, session), then by (queue, message id)."""
        self._behind: dict[tuple[int, int], int] = {}
        """Maps (shard, session) to the entry in which the session's first delivery was skipped."""
        self._to_resync: set[tuple[int, int]] = set()
        #: By session, the delivery that did not fit. It is remembered so that its body is not read
        #: again on every tick.
        self._too_large: dict[int, Deliver] = {}
        self._resync_ms = 0
        self._budget = TICK_BYTES_MAX

    def deliver(self, entry: AppliedEntry, effect: Deliver) -> None:
        if self._left > 0 and not (self._waiting or self._behind or self._congested):
            self._left -= self._send(entry, effect, math.inf) or 0
            return
        if entry.shard == MEMORY_SHARD:  # these bodies are already in memory
            self._send(entry, effect, math.inf)
            return
        self._cluster.need_ticks()
        target, key = (entry.shard, effect.session), (effect.queue, effect.id)
        waiting = self._waiting.get(target, {})
        is_repeated = effect.token < entry.index and key not in waiting
        if is_repeated and self._behind.get(target, entry.index) < entry.index:
            del self._behind[target]  # the client has attached again
        if target in self._behind or (is_repeated and not self._try_send(entry, effect)):
            if target not in self._behind:
                self._behind[target] = entry.index
                self._report_incomplete(entry, effect.session)
            self._waiting.pop(target, None)  # queued deliveries must not overtake the skipped one
            self._to_resync.add(target)
        elif not is_repeated and (waiting or not self._try_send(entry, effect)):
            self._waiting.setdefault(target, waiting)[key] = effect

    def _report_incomplete(self, entry: AppliedEntry, session: int) -> None:
        """Answer a session's `AttachSession` ahead of its confirmation, which is then ignored."""
        for command in entry.commands:
            if type(command) is Attach and command.session == session:
                self._relay.notify(session, Replied(command.seq, ATTACH_INCOMPLETE))

    def _try_send(self, entry: AppliedEntry, effect: Deliver) -> bool:
        beyond = self._beyond.get(effect.session, 0)
        is_limited = self._left <= 0 or self._relay.link_of(effect.session) in self._congested
        size_max = SESSION_BYTES - beyond if is_limited else math.inf
        is_known = is_limited and self._too_large.get(effect.session) == effect
        size = None if is_known or size_max <= 0 else self._send(entry, effect, size_max)
        if size is not None:
            self._too_large.pop(effect.session, None)
        elif not beyond:
            self._too_large[effect.session] = effect
        if is_limited:
            self._beyond[effect.session] = SESSION_BYTES if size is None else beyond + size
        self._left -= size or 0
        return size is not None

    def tick(self) -> None:
        cluster = self._cluster
        is_busy = self._has_unsent or self._budget - self._left > SESSION_BYTES
        unsent, buffers = cluster.unsent_bytes() if is_busy else {}, cluster.pressure.buffer_bytes
        self._has_unsent = bool(unsent)
        self._congested = {link for link, size in unsent.items() if size >= buffers / 4}
        left = min(TICK_BYTES_MAX, buffers / 4, buffers - sum(unsent.values()))
        self._left = self._budget = int(left)
        self._beyond.clear()
        if self._waiting or self._to_resync or self._congested:
            cluster.need_ticks()
        if not self._waiting:
            self._too_large.clear()
        if self._to_resync and cluster.now_ms >= self._resync_ms:
            self._resync_ms = cluster.now_ms + RESYNC_MS
            for number, session in sorted(self._to_resync):
                self._relay.notify(session, Resync(number, cluster.shards[number].serving_term))
            self._to_resync.clear()
        for target in [key for key in self._behind if key[1] not in cluster.registry]:
            del self._behind[target]
        for target in list(self._waiting):
            self._send_queued(target)

    def _send_queued(self, target: tuple[int, int]) -> None:
        """Send a session's queued deliveries. If some remain, serve the other sessions first."""
        waiting, shard = self._waiting[target], self._cluster.shards[target[0]]
        if not shard.in_service:
            return
        queues = shard.machine[QueueMachine].view
        entry = AppliedEntry(shard.number, shard.raft.term, 0, [], [], True, shard.message)
        done = []
        for key, effect in waiting.items():
            if queues.is_current(effect) and not self._try_send(entry, effect):
                break
            done.append(key)
        for key in done:
            del waiting[key]
        if done or not waiting:  # a session that made no progress keeps its position
            del self._waiting[target]
        if waiting:
            self._waiting[target] = waiting

    def follow(self, number: int) -> None:
        """Drop a shard's queued deliveries after losing leadership.

        The next leader resends them.
        """
        self._waiting = {key: each for key, each in self._waiting.items() if key[0] != number}
        self._behind = {key: index for key, index in self._behind.items() if key[0] != number}
        self._to_resync &= self._behind.keys()
