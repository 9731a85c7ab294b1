"""Takes a full node out of its shards while they can do without it, and brings it back.

    IN --- short and outvoted, or starved ---> YIELDING --- shards handed over ---> ASIDE
    IN <------------------------ needed, or has space again ----------------------- ASIDE

A node that stands aside applies no entries, so it never learns that its messages were deleted. If
they are what fills it, it asks to be rebuilt. See docs/internals/decisions.md.
"""

import math
from typing import Final

from msgspec.structs import replace

from broker.core.cluster import space_quorum
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.pressure import Stance, cause_text, free_at, is_short, room
from broker.text.formatting import bytes_text
from broker.wire.peers import Cause
from broker.wire.pressure import MEMORY, Gauge

RESUME: Final = 1
"""The `room` that a node needs in every resource to resume."""
REBUILT: Final = 2
"""The `room` that a rebuild must leave in the resources that keep the node from resuming."""
COPY_MARGIN: Final = 1.25
"""Allows for errors in the estimated size of the live data."""
YIELD_MS_MIN: Final = 1000
"""Time for the peers' reports to arrive, which may show that they are just as full."""
YIELD_MS_MAX: Final = 3000
HOLD_MS: Final = 5000
"""How long a node must have space before it resumes, or be unneeded before it yields again."""
HOLD_MS_MAX: Final = 300_000
RELAPSE_MS: Final = 3_600_000
"""Standing aside this soon after resuming doubles the time until the next attempt."""
REBUILD_AFTER_MS: Final = 15_000


class StandingAside:
    """Sets `Pressure.stance`, and requests the rebuild of a node that cannot resume."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._pressure = cluster, cluster.pressure
        self._yielded_ms = 0
        self._needed_ms = self._resumed_ms = -math.inf
        self._short_ms = 0  #: when the node last lacked the free space to resume
        self._unfit_ms = 0  #: when a rebuild last would not have helped
        self._hold_ms = HOLD_MS
        self._was_starved = False

    def update(self) -> None:
        """Advance the state. Call this after each measurement."""
        cluster, pressure = self._cluster, self._pressure
        if pressure.stance is Stance.ASIDE:
            self._update_aside()
        elif not self._should_yield():
            pressure.stance = Stance.IN
        elif pressure.stance is Stance.IN:
            pressure.stance, self._yielded_ms = Stance.YIELDING, cluster.now_ms
        else:
            leads = any(map(cluster.led_shard, cluster.shards))
            if cluster.now_ms - self._yielded_ms >= (YIELD_MS_MAX if leads else YIELD_MS_MIN):
                self._stand_aside()

    def _should_yield(self) -> bool:
        cluster = self._cluster
        short = {each.resource for each in self._pressure.report.gauges if is_short(each)}
        if not short and not cluster.pressure.budget.is_refusing:
            return False
        is_held = cluster.now_ms - self._needed_ms < HOLD_MS
        if space_quorum.is_needed(cluster):
            if is_held:
                self._needed_ms = cluster.now_ms
            return False
        is_starved = cluster.pressure.budget.is_starved and space_quorum.is_covered(cluster)
        return not is_held and (is_starved or bool(short & self._pressure.outvoted))

    def _stand_aside(self) -> None:
        cluster, pressure = self._cluster, self._pressure
        has_relapsed = cluster.now_ms - self._resumed_ms < RELAPSE_MS
        self._hold_ms = min(2 * self._hold_ms, HOLD_MS_MAX) if has_relapsed else HOLD_MS
        self._resumed_ms = -math.inf
        self._short_ms = self._unfit_ms = cluster.now_ms
        self._was_starved = cluster.pressure.budget.is_starved
        cluster.pressure.unforked.clear()
        pressure.stance, pressure.aside_text = Stance.ASIDE, self._describe()
        cluster.warn(pressure.aside_text)
        cluster.audit("stand aside", {"node": cluster.node})

    def _update_aside(self) -> None:
        cluster, now_ms = self._cluster, self._cluster.now_ms
        cluster.data.wanted_rebuilds.discard(Cause.FULL)
        if space_quorum.is_needed(cluster):
            self._needed_ms = now_ms
            self._resume("a shard needs it for a majority")
            return
        self._pressure.aside_text = self._describe()
        if lacks_room := any(room(each) < RESUME for each in self._pressure.report.gauges):
            self._short_ms = now_ms
        # A node can have free space, and still fail to store a snapshot beside its old data.
        keeps_starving = self._was_starved and self._hold_ms > HOLD_MS
        waits_ms = self._hold_ms
        if (lacks_room or keeps_starving) and self._can_rebuild():
            waits_ms += 2 * REBUILD_AFTER_MS  # not forever, because the rebuild may be refused
        else:
            self._unfit_ms = now_ms
        if now_ms - self._short_ms >= waits_ms and not cluster.data.plans_rebuild:
            self._resumed_ms = now_ms
            self._resume("it has space again")
        elif now_ms - self._unfit_ms >= REBUILD_AFTER_MS:
            cluster.data.wanted_rebuilds.add(Cause.FULL)

    def _resume(self, why: str) -> None:
        cluster = self._cluster
        self._pressure.stance, self._pressure.aside_text = Stance.IN, ""
        cluster.log(f"node {cluster.node} no longer stands aside because {why}")
        cluster.audit("stop standing aside", {"node": cluster.node, "reason": why})

    def _can_rebuild(self) -> bool:
        """Return whether the live data would fit, and the local data is known to be no fork."""
        cluster = self._cluster
        return (
            cluster.pressure.unforked.issuperset(cluster.shards)
            and len(cluster.placement.shard_sizes) == cluster.config.shards
            and all(map(self._fits_after_rebuild, self._pressure.report.gauges))
            and space_quorum.is_covered(cluster)
        )

    def _fits_after_rebuild(self, gauge: Gauge) -> bool:
        own = self._pressure.stored_bytes
        if gauge.resource == MEMORY:
            own = sum(each.memory for each in self._pressure.usage)
        after = replace(gauge, free=gauge.free + own - int(COPY_MARGIN * self._live_bytes(gauge)))
        return room(after) >= (REBUILT if room(gauge) < RESUME else RESUME)

    def _live_bytes(self, gauge: Gauge) -> int:
        """Return how much of a resource new copies of this node's shards would use."""
        cluster = self._cluster
        return sum(
            size.memory if gauge.resource == MEMORY else size.bytes
            for number, kept in cluster.placement.replica_sets.items()
            if (size := cluster.placement.shard_sizes.get(number))
            and cluster.node in map(cluster.names.get, kept.voters + kept.learners)
        )

    def _describe(self) -> str:
        start = f"node {self._cluster.node} stands aside because"
        gauge = min(self._pressure.report.gauges, key=room, default=None)
        if gauge is None or room(gauge) >= RESUME:
            return f"{start} it had no space for new data. It will try again shortly"
        live = self._live_bytes(gauge)
        size = f" ({bytes_text(live)})" if live else ""
        return (
            f"{start} {cause_text(gauge)} ({bytes_text(gauge.free)} free). It resumes with "
            f"{bytes_text(free_at(gauge, RESUME))} free, or rebuilds when the live data{size} "
            f"would leave {bytes_text(free_at(gauge, REBUILT))} free"
        )
