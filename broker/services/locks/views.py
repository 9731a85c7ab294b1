"""Read-only queries for inspecting locks, served by the leader of their shard.

A page ends when it reaches any of three limits: locks returned, locks examined, or total text size.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice, takewhile
from typing import Final, NamedTuple

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import WEIGHT_PER_ITERATION, QueryDispatcher, View, client_of
from broker.services.locks.lock import DeadlockRecord, LockEntry, LockHold, Wait
from broker.services.locks.machine import LockMachine
from broker.services.locks.registry import LockRegistry
from broker.wire import locks as wire
from broker.wire.base import convert_struct
from broker.wire.secret_locks import masked_name

PAGE_CHARACTERS: Final = 256 << 10
"""Approximate limit on the characters of names and notes in one page."""

STEPS_MAX: Final = 1000
"""Approximate limit on the total number of deadlock cycle steps in one response."""


class ViewContext(NamedTuple):
    """The shard, current time and client lookup that are needed to describe a lock."""

    shard: int
    now_ms: int
    party: Callable[[int, int], wire.Party]  #: (session, agent) -> client details

    def ago(self, ms: int) -> int:
        """Return the time elapsed since `ms`, or 0 if that timestamp is ahead of this clock."""
        return max(0, self.now_ms - ms)


UNNAMED: Final = ViewContext(0, 0, lambda session, agent: wire.Party(session=session, agent=agent))


class LockViews:
    """Serves the queries for a page of locks, a single lock and the wait-for graph."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def register(self, questions: QueryDispatcher) -> None:
        """Register the queries. Each can take milliseconds, so only one runs per loop iteration."""
        questions.register(wire.LIST, wire.LocksQuestion, self.page, WEIGHT_PER_ITERATION)
        questions.register(wire.SHOW, wire.LockQuestion, self.show, WEIGHT_PER_ITERATION)
        questions.register(wire.WAITS, wire.WaitsQuestion, self.waits, WEIGHT_PER_ITERATION)

    def page(self, view: View, question: wire.LocksQuestion) -> wire.LockPage:
        """Return a page of locks."""
        return page_of(view.machine[LockMachine].registry, question, self._view_context(view))

    def show(self, view: View, question: wire.LockQuestion) -> wire.LockView | None:
        """Return one lock, or None if it is not in use."""
        registry = view.machine[LockMachine].registry
        lock = registry.lock(question.vhost, question.domain, question.name)
        return None if lock is None else lock_view(lock, wire.SHOWN_MAX, self._view_context(view))

    def waits(self, view: View, question: wire.WaitsQuestion) -> wire.Waits:
        """Return the shard's part of the wait-for graph and its recent deadlocks."""
        registry = view.machine[LockMachine].registry
        found = waits_of(registry, question.vhost, question.domain, self._view_context(view))
        return wire.Waits(
            edges=list(islice(found, question.limit)),
            deadlocks=self._deadlocks(view, question),
            cut=next(found, None) is not None,
        )

    def _view_context(self, view: View) -> ViewContext:
        return ViewContext(view.shard, self._cluster.unix_ms, self._party)

    def _deadlocks(self, view: View, question: wire.WaitsQuestion) -> list[wire.DeadlockView]:
        shown: list[wire.DeadlockView] = []
        steps = 0
        for found in reversed(view.machine[LockMachine].deadlocks()):
            domain = found.cycle[0].domain
            if found.vhost == question.vhost and question.domain in (None, domain):
                steps += len(found.cycle)
                if shown and steps > STEPS_MAX:
                    break
                shown.append(self._deadlock(found))
        return shown

    def _deadlock(self, found: DeadlockRecord) -> wire.DeadlockView:
        return wire.DeadlockView(
            at_ms=found.at_ms,
            victim=self._party(found.session, found.cycle[0].agent),
            cycle=[
                convert_struct(
                    wire.CycleStep,
                    turn,
                    name=masked_name(turn.domain, turn.name),
                    by=self._party(turn.session, turn.agent),
                    mode=mode_word(turn.mode),
                )
                for turn in found.cycle
            ],
        )

    def _party(self, session: int, agent: int) -> wire.Party:
        return wire.Party(session=session, agent=agent, **client_of(self._cluster, session))


def lock_view(
    lock: LockEntry, most: int | None = None, look: ViewContext = UNNAMED
) -> wire.LockView:
    """Describe a lock for inspection, listing up to `most` holders and waiters (None for all)."""
    first, waits = lock.next, lock.waits()
    return convert_struct(
        wire.LockView,
        lock,
        look,
        vhost=lock.domain.vhost,
        domain=lock.domain.name,
        mode=mode_word(lock.mode if first is None or lock.held else first.mode),
        waiting=len(waits),
        holders=[
            convert_struct(
                wire.LockHolder,
                hold,
                by=look.party(*hold.owner),
                held_ms=look.ago(hold.since_ms),
                lease=hold.lease.id,
            )
            for hold in islice(lock.holds(), most)
        ],
        waiters=[
            convert_struct(
                wire.LockWaiter,
                wait,
                by=look.party(*wait.owner),
                mode=mode_word(wait.mode),
                waited_ms=look.ago(wait.since_ms),
                deadline_ms=wait.deadline_ms or None,
                upgrades=wait.hold is not None,
            )
            for wait in islice(waits, most)
        ],
        free_at_ms=lock.free_at_ms or None,
    )


def page_of(
    registry: LockRegistry,
    question: wire.LocksQuestion,
    look: ViewContext = UNNAMED,
    looks: int = wire.LOCKS_SCANNED_MAX,
) -> wire.LockPage:
    """Return the page of locks after `question.after`, ordered by domain and name.

    At most `looks` locks are examined, so a filtered page may be empty.
    """
    found: list[wire.LockView] = []
    room = PAGE_CHARACTERS
    for looked, (domain, name) in enumerate(_keys(registry, question), start=1):
        lock = registry.domains[question.vhost, domain].locks.get(name)
        fits = lock is not None and name.startswith(question.prefix)
        if fits and lock is not None and (lock.queue is not None or not question.waited_only):
            found.append(lock_view(lock, wire.LISTED_MAX, look))
            room -= _weight(found[-1])
        if len(found) >= question.limit or looked >= looks or room <= 0:
            return wire.LockPage(locks=found, next=(domain, name))
    return wire.LockPage(locks=found)


def _keys(registry: LockRegistry, question: wire.LocksQuestion) -> Iterator[tuple[str, str]]:
    """Yield the (domain, name) pairs to examine, in order, skipping those without the prefix.

    A domain without any match yields the name "", so that examining it counts toward the limit.
    """
    vhost = question.vhost
    begins, behind = ("", None) if question.after is None else question.after
    domains: Iterable[str]
    if question.domain is not None:
        domains = (question.domain,) if (vhost, question.domain) in registry.domains else ()
    else:
        keys = registry.order.at_least((vhost, begins))
        domains = (domain for _, domain in takewhile(lambda key: key[0] == vhost, keys))
    for domain in domains:
        if domain < begins:
            continue
        after = behind if domain == begins else None
        start = question.prefix if after is None else max(question.prefix, after)
        yielded = False
        for name in registry.domains[vhost, domain].order.at_least(start):
            if not name.startswith(question.prefix):
                break
            if name != after:
                yielded = True
                yield domain, name
        if not yielded and after is None:
            yield domain, ""


def waits_of(
    registry: LockRegistry, vhost: str, domain: str | None = None, look: ViewContext = UNNAMED
) -> Iterator[wire.WaitEdge]:
    """Yield the edges of the wait-for graph in one domain, or in all if `domain` is None.

    Each wait has an edge to every holder that blocks it and to the nearest blocking wait ahead of
    it. There can be very many edges, so callers should limit them.
    """
    seen: dict[LockEntry, None] = {}
    for waits in registry.waits.values():
        for wait in waits.values():
            lock = wait.lock
            if lock not in seen:
                seen[lock] = None
                place = lock.domain
                if vhost == place.vhost and domain in (None, place.name):
                    yield from _edges(lock, look)


def _edges(lock: LockEntry, look: ViewContext) -> Iterator[wire.WaitEdge]:
    last: Wait | None = None  # the previous wait; readers are only blocked by `last_writer`
    last_writer: Wait | None = None
    for wait in lock.waits():
        reads = wait.mode is wire.Mode.SHARED
        if not (reads and lock.mode is wire.Mode.SHARED):
            for hold in lock.holds():
                if hold is not wait.hold:
                    yield _edge(look, wait, hold, hold.token)
        before = last_writer if reads else last
        if before is not None:
            yield _edge(look, wait, before, 0)
        last = wait
        if not reads:
            last_writer = wait


def _edge(look: ViewContext, wait: Wait, blocker: LockHold | Wait, token: int) -> wire.WaitEdge:
    return convert_struct(
        wire.WaitEdge,
        wait,
        waiter=look.party(*wait.owner),
        blocker=look.party(*blocker.owner),
        domain=wait.lock.domain.name,
        name=masked_name(wait.lock.domain.name, wait.lock.name, (wait.note, blocker.note)),
        mode=mode_word(wait.mode),
        waited_ms=look.ago(wait.since_ms),
        token=token,
    )


def mode_word(mode: int) -> str:
    """Return the name of a mode: shared, exclusive or permit."""
    return wire.Mode(mode).name.lower()


def _weight(shown: wire.LockView) -> int:
    parties = len(shown.holders) + len(shown.waiters)
    notes = sum(len(holder.note) for holder in shown.holders)
    return 300 + len(shown.domain) + len(shown.name) + 250 * parties + notes
