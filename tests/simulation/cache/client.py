"""Simulated cache client: the real session core, driven by several simulated threads.

    callers --request--> core.cache --operations--> link

Every response is checked against `CacheModel`. Cache hits follow the steps of `Cache.get`, and the
thread may be preempted or its process suspended between fetching the copy and reading the clock.
"""

from collections.abc import Sequence
from functools import partial
from threading import RLock
from typing import Any

from broker.client.cache.copies import (
    UNREAD,
    CacheRequest,
    CacheSettings,
    CopyTable,
    Data,
    Edit,
    EditRequest,
    EditResult,
    ReadRequest,
    WriteRequest,
)
from broker.client.cache.local_copy import LocalCopy
from broker.client.core import ClientCore
from broker.client.session.calls import Barrier, Call
from broker.errors import (
    DeadlineExceeded,
    NotFound,
    PreconditionFailed,
    SessionExpired,
    StorageFull,
)
from broker.protocol import AddCached, DeleteCached, PutCached
from broker.services.cache.sharers import name_of as split
from broker.wire.cache import CopyEvent, Written
from broker.wire.placement import cache_key
from tests.simulation.cache.caller import Caller, CallerSteps, Work
from tests.simulation.cache.model import CacheModel
from tests.simulation.cache.plan import Plan
from tests.simulation.timed.client import Callback, TimedClient
from tests.simulation.violation import Violation

VHOST = "/"
WAKE_MS = 0.05
"""Delay between the arrival of a response and the resumption of the waiting caller."""
EXPECTED = (DeadlineExceeded, SessionExpired, NotFound, PreconditionFailed, StorageFull)
CLOSING_MS = 5_000.0
"""Time that a closing client waits for responses to its pending requests."""


class CacheClient(TimedClient):
    """Simulated process that uses caches. Its replacements after a crash keep the same `name`."""

    def __init__(self, *arguments: Any, plan: Plan, truth: CacheModel, **named: Any) -> None:
        self.plan, self.truth = plan, truth
        self.callers: list[Caller] = []
        self.closing_ms = 0.0  #: deadline for closing; 0 if the client is not closing
        self.ends = False  #: if true, the client is not replaced after closing
        super().__init__(*arguments, **named)

    # --- process lifecycle ----------------------------------------------------------------

    def _open_session(self) -> None:
        if self.sessions:
            self.collect_statistics()
        self.sessions += 1
        self.core = ClientCore(
            token=self._chance.randbytes(16),
            grace_ms=self.plan.grace_ms,
            repeat_ms=self.plan.repeat_ms,
            lease_clock=lambda: int(self.clock.now),
        )
        self._node = None
        self._acking, self._consumers, self._declared = [], [], []
        self.closing_ms = 0.0
        self.callers = [
            Caller(self, number, self.plan, self._chance) for number in range(self.plan.callers)
        ]
        for caller in self.callers:
            self._step(self.core, caller.steps())

    def collect_statistics(self) -> None:
        """Add this session's cache statistics to the totals in `CacheModel`."""
        counts, leases = self.truth.counts, self.core.cache.leases.counts
        counts["leases expired when needed"] += leases.lapses
        counts["invalidations"] += leases.invalidations
        for table in self.core.cache.tables.values():
            counts["cache hits"] += table.counts.hits
            counts["cache misses"] += table.counts.misses
            counts["copies evicted"] += table.counts.gone[CopyEvent.EVICT]

    @property
    def lost(self) -> int:
        """Number of in-memory changes that the client reports as lost."""
        return sum(table.counts.lost for table in self.core.cache.tables.values())

    def table(self, options: CacheSettings) -> CopyTable:
        """Return the table of cached copies for a cache."""
        return self.core.cache.table(options, RLock(), lambda: None)

    def close(self) -> bool:
        """Start a graceful shutdown, after which a new process replaces this one."""
        if self.paused or self.closing_ms or not self.core.session:
            return False
        self._world.note(f"{self.name} is closed")
        self.closing_ms = self._world.now + CLOSING_MS
        self.core.cache.close()
        self._transmit()
        return True

    def _poll(self) -> None:
        core = self.core
        if self.closing_ms and not self.paused and core.error is None:
            is_done = core.in_service and not core.unanswered
            if is_done:
                self.truth.check_closed(self)
                self._transmit_operations([core.goodbye()])
            if is_done or self._world.now >= self.closing_ms:
                self._world.note(f"{self.name} has exited")
                self.stopped = self.ends
                self._open_session()
        super()._poll()

    # --- threads --------------------------------------------------------------------------

    def _step(self, core: ClientCore, life: CallerSteps) -> None:
        """Advance a caller's generator to its next sleep or request."""
        if core is not self.core or core.error is not None or self.stopped or self.closing_ms:
            return
        wanted = next(life)
        if isinstance(wanted, float):
            self._later(wanted, partial(self._step, core, life))
        else:
            self._call(core, life, wanted)

    def _call(self, core: ClientCore, life: CallerSteps, work: Work) -> None:
        """Submit requests as `Cache` does, changing owned keys immediately in memory."""
        answered = Call()
        answered.waiters.append(
            Callback(lambda: self._later(WAKE_MS, partial(self._step, core, life)))
        )
        for ask in work.asks:
            ask.waiters.append(Callback(partial(self._check_result, ask, self._world.now)))
            if isinstance(ask, EditRequest):
                ask.edit = self._reporting_edit(name_of(ask.table, ask.key), ask.edit)
                edited = ask.table.edit(ask.key, ask.edit)
                if edited is not None:
                    ask.resolve(edited.answer)
                    continue
            core.cache.submit(ask)
        Barrier(answered, [ask for ask in work.asks if not ask.done])
        self._later(work.patience_ms, partial(self._give_up, core, work.asks))
        self._transmit()

    def _give_up(self, core: ClientCore, asks: Sequence[CacheRequest]) -> None:
        if core is self.core:
            for ask in asks:
                core.cache.drop(ask)

    # --- checking results -----------------------------------------------------------------

    def is_copy_valid(self, table: CopyTable, kept: LocalCopy) -> bool:
        """Return whether a previously fetched copy is still valid, using the checks of
        `Cache.get`.
        """
        now = int(self.clock.now)
        if now >= kept.lease.deadline_ms or now >= kept.ends_ms:
            return False
        try:
            table.eviction.touch(kept.key)
        except KeyError:
            return False
        kept.lease.used = True
        table.counts.hits += 1
        return True

    def check_read(
        self, table: CopyTable, key: str, since: float, data: Data, version: int
    ) -> None:
        """Check a value that a thread has read against the model."""
        self.truth.check_read(self, name_of(table, key), since, data, version)

    def _reporting_edit(self, name: bytes, edit: Edit) -> Edit:
        """Wrap an in-memory edit so that it is reported to the model when it runs."""

        def recording_edit(data: Data, version: int, next_version: int) -> EditResult:
            edited = edit(data, version, next_version)
            self.truth.record_edit(self, name, (data, version), edited, next_version)
            return edited

        return recording_edit

    def _check_result(self, ask: CacheRequest, since: float) -> None:
        if ask.error is not None:
            if not isinstance(ask.error, EXPECTED):
                raise Violation("no unexpected rejection", f"{self.name}: {ask.error}")
            return
        match ask:
            case ReadRequest():
                for key, found in ask.found.items():
                    name = name_of(ask.table, key)
                    data, version, _ = found
                    self.truth.check_read(self, name, since, data, version, certain=ask.newest)
            case WriteRequest():
                self._check_write(ask, since, ask.value)
            case _:
                pass  # a flush, or an in-memory change that was checked when it was made

    def _check_write(self, ask: WriteRequest, since: float, written: Written) -> None:
        operation, name = ask.operation, name_of(ask.table, ask.operation.key)
        match operation:
            case PutCached(value=value) if written.done:
                self.truth.check_write(self, name, since, written, value)
            case AddCached() if written.done:
                self.truth.check_write(self, name, since, written, written.number)
            case DeleteCached() if written.done:
                self.truth.check_write(self, name, since, written, None)
            case _ if self.truth.is_intermediate(name, since, written):
                pass
            case _:
                data = UNREAD if written.version else None
                self.truth.check_read(self, name, since, data, written.version, certain=True)

    def readable(self, name: bytes) -> LocalCopy | None:
        """Return the copy that a thread could read without a request, now or after a pause."""
        cache, key = split(name)
        table, now = self.core.cache.tables.get(cache), int(self.clock.now)
        kept = None if table is None else table.copies.get(key)
        if kept is None or self.stopped or not kept.lease.is_live(now) or now >= kept.ends_ms:
            return None
        return kept

    def is_volatile(self, name: bytes) -> bool:
        """Return whether this client may own the key, which requires a volatile cache."""
        cache, _ = split(name)
        return any(each.volatile for each in self.plan.options[self.name] if each.name == cache)

    @property
    def idle(self) -> bool:
        """Whether no caller is waiting for a response."""
        return all(caller.idle for caller in self.callers)


def name_of(table: CopyTable, key: str) -> bytes:
    """Return the full name of a key as it appears in the log."""
    return cache_key(VHOST, table.name, key)
