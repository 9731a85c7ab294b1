"""Exact deadlock detection for the locks of one shard.

An owner is *stuck* if one of its waits can never finish. A wait can finish under these conditions:

    shared      no stuck owner holds the lock exclusively or is queued ahead to do so
    exclusive   no stuck owner holds the lock or is queued ahead; for an upgrade, no other
                stuck owner holds the lock
    permit      the stuck owners that hold a permit or are queued ahead number fewer than the
                semaphore's limit

An owner is therefore stuck only if it waits for other stuck owners. Like a topological sort, the
algorithm builds the set of owners that are not stuck: it starts with those that wait for nothing
and repeatedly adds each owner whose waits can all finish. Only owners reachable from the new wait
are examined. Each lock's queue is scanned with a few cursors that only move forward, so the cost is
linear in the number of holds and waits reached.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from broker.services.locks.lock import LockEntry, LockHold, Owner, Wait
from broker.wire.locks import Cycle, CycleMember, Mode

type WaitsOf = Mapping[Owner, Mapping[int, Wait]]


REPORTED_STEPS_MAX = 64
"""Maximum number of steps reported for a deadlock cycle, which could otherwise list every owner."""


class CycleLink(NamedTuple):
    """One step of a deadlock cycle: a wait whose owner blocks the wait in the previous step."""

    wait: Wait
    token: int  #: token of the blocking hold, or 0 if the owner is just ahead in the queue


def find_cycle(owner: Owner, waits: WaitsOf) -> list[CycleLink]:
    """Return a shortest deadlock cycle through `owner`, youngest owner first, or [] if none.

    `waits` holds all of the shard's waits, keyed by owner. No owner may have been stuck before the
    newest wait was added.
    """
    search = CycleSearch(owner, waits)
    if not search.returns:
        return []
    search.reduce()
    return [] if owner in search.cleared else _youngest_first(search.shortest_cycle())


def cycle_report(circle: list[CycleLink]) -> Cycle:
    """Return the report for a deadlock cycle.

    If the cycle is long, the report includes only the first steps and the last step.
    """
    said = (
        circle
        if len(circle) <= REPORTED_STEPS_MAX
        else [*circle[: REPORTED_STEPS_MAX - 1], circle[-1]]
    )
    return tuple(member_of(wait, wait.mode, token) for wait, token in said)


def member_of(by: LockHold | Wait, mode: Mode, token: int) -> CycleMember:
    """Return the step of a deadlock report that shows an owner waiting for a lock in `mode`."""
    lock = by.lock
    return CycleMember(by.lease.session, by.agent, lock.domain.name, lock.name, int(mode), token)


def _youngest_first(circle: list[CycleLink]) -> list[CycleLink]:
    at = max(range(len(circle)), key=lambda at: circle[at].wait.owner)
    return circle[at:] + circle[:at]


@dataclass(slots=True, eq=False)
class _SearchedLock:
    """The search state of one lock: its holders, and its queue up to the last wait reached.

    A *cleared* owner is known not to be stuck. The queue cursors only move forward.
    """

    lock: LockEntry
    rest: Iterator[Wait]  #: waits that the search has not reached yet
    held: int  #: number of uncleared holders
    queue: list[Wait] = field(default_factory=list)
    before: int = 0  #: number of uncleared owners among the first `passed` waits
    passed: int = 0  #: number of shared or permit waits examined
    first: int = 0  #: position of the first uncleared wait
    writer: int = 0  #: position of the first uncleared exclusive wait
    asked: bool = False  #: the cycle search has visited the holders
    told: list[int] = field(default_factory=lambda: [0, 0])
    """Number of queued waits that the cycle search has visited, counted separately for non-shared
    requests (index 0) and shared requests (index 1).
    """


class CycleSearch:
    """A deadlock search that finds the owners blocking a new wait and checks which are stuck."""

    def __init__(self, owner: Owner, waits: WaitsOf) -> None:
        self.owner = owner
        self.returns = False  #: whether the chain of blockers may lead back to `owner`
        self.cleared: set[Owner] = set()  # owners known not to be stuck; never iterated
        self._waits = waits
        self._locks: dict[LockEntry, _SearchedLock] = {}
        self._places: dict[Wait, int] = {}  #: position in the lock's queue
        #: for each reachable owner, the number of its waits that are not yet known to finish
        self._owners: dict[Owner, int] = {}
        self._positions: dict[
            Owner, list[tuple[_SearchedLock, int]]
        ] = {}  #: position -1 is a holder
        self._ends: set[Wait] = set()  #: waits that can finish; never iterated
        self._reach()

    # --- finding the reachable owners -----------------------------------------------------

    def _reach(self) -> None:
        todo = [self.owner]
        self._owners[self.owner] = len(self._waits[self.owner])
        for owner in todo:
            for wait in self._waits.get(owner, _NONE).values():
                for other in self._new_blockers(wait):
                    if other not in self._owners:
                        self._owners[other] = len(self._waits.get(other, _NONE))
                        todo.append(other)

    def _new_blockers(self, wait: Wait) -> list[Owner]:
        """Return the owners that may block a wait, skipping those already found for its lock."""
        lock, found = wait.lock, []
        scene = self._locks.get(lock)
        if scene is None:
            scene = self._locks[lock] = _SearchedLock(lock, iter(lock.waits()), lock.held)
            for hold in lock.holds():
                found.append(hold.owner)
                self._positions.setdefault(hold.owner, []).append((scene, -1))
        if wait not in self._places:
            for each in scene.rest:
                found.append(each.owner)
                self._places[each] = at = len(scene.queue)
                self._positions.setdefault(each.owner, []).append((scene, at))
                scene.queue.append(each)
                if each is wait:
                    break
        if not self.returns and wait.owner != self.owner:
            mine = lock.wait_of(self.owner)
            if lock.hold_of(self.owner) is not None:
                self.returns = True
            elif mine is not None and mine in self._places:
                self.returns = self._places[mine] < self._places[wait]
        return found

    # --- clearing the owners that are not stuck -------------------------------------------

    def reduce(self) -> None:
        """Add every owner that is not deadlocked to the `cleared` set."""
        todo = [owner for owner, waits in self._owners.items() if not waits]
        for scene in self._locks.values():
            self._advance(scene, todo)
        for owner in todo:
            self.cleared.add(owner)
            for scene, at in self._positions[owner]:
                if at < 0:
                    scene.held -= 1
                elif at < scene.passed:
                    scene.before -= 1
            for scene, _ in self._positions[owner]:
                self._advance(scene, todo)

    def _advance(self, scene: _SearchedLock, todo: list[Owner]) -> None:
        """Mark a lock's waits as able to finish, except those blocked by a possibly stuck owner."""
        queue, cleared = scene.queue, self.cleared
        if scene.lock.limit:
            while scene.passed < len(queue) and scene.held + scene.before < scene.lock.limit:
                wait = queue[scene.passed]
                scene.passed += 1
                scene.before += wait.owner not in cleared
                self._mark_finishable(wait, todo)
            return
        if scene.held == 1 and queue[0].hold is not None and queue[0].owner not in cleared:
            self._mark_finishable(queue[0], todo)  # the upgrading owner is the only holder left
        while scene.first < len(queue) and queue[scene.first].owner in cleared:
            scene.first += 1
        if not scene.held and scene.first < len(queue):
            wait = queue[scene.first]
            if wait.mode is Mode.EXCLUSIVE:
                self._mark_finishable(wait, todo)
        while scene.writer < len(queue) and (
            queue[scene.writer].mode is Mode.SHARED or queue[scene.writer].owner in cleared
        ):
            scene.writer += 1
        if not scene.held or scene.lock.mode is Mode.SHARED:
            while scene.passed < scene.writer:
                wait = queue[scene.passed]
                scene.passed += 1
                if wait.mode is Mode.SHARED:
                    self._mark_finishable(wait, todo)

    def _mark_finishable(self, wait: Wait, todo: list[Owner]) -> None:
        """Record that a wait can finish. An owner whose waits can all finish is added to `todo`."""
        if wait in self._ends:
            return
        self._ends.add(wait)
        owner = wait.owner
        self._owners[owner] -= 1
        if not self._owners[owner]:
            todo.append(owner)

    # --- extracting the cycle -------------------------------------------------------------

    def shortest_cycle(self) -> list[CycleLink]:
        """Return a shortest deadlock cycle through `self.owner`, which must be stuck."""
        came: dict[
            Owner, CycleLink
        ] = {}  #: owner -> the wait that it blocks, and the blocking token
        todo = [self.owner]
        for owner in todo:
            for _, wait in sorted(self._waits[owner].items()):
                if wait in self._ends:
                    continue
                for other, token in self._blockers(wait):
                    if other in came or other in self.cleared:
                        continue
                    came[other] = CycleLink(wait, token)
                    if other == self.owner:
                        return self._trace_back(came)
                    todo.append(other)
        raise AssertionError(f"{self.owner} is stuck, and in no circle")

    def _trace_back(self, came: dict[Owner, CycleLink]) -> list[CycleLink]:
        links: list[CycleLink] = []
        owner = self.owner
        while True:
            wait, token = came[owner]
            links.append(CycleLink(wait, token))
            owner = wait.owner
            if owner == self.owner:
                break
        # Each link has the token of the owner it waits for. Shift them so that each has its own.
        links.reverse()
        return [CycleLink(link.wait, links[at - 1].token) for at, link in enumerate(links)]

    def _blockers(self, wait: Wait) -> Iterator[tuple[Owner, int]]:
        """Yield (owner, token) for each owner that blocks a wait.

        The token is that of the owner's hold, or 0 if the owner is only ahead in the queue. Owners
        already yielded by earlier calls for the same lock are skipped.
        """
        lock, scene, at = wait.lock, self._locks[wait.lock], self._places[wait]
        shares = wait.mode is Mode.SHARED
        if not scene.asked and not (shares and lock.mode is Mode.SHARED):
            for hold in lock.holds():
                if hold is not wait.hold:
                    yield hold.owner, hold.token
            scene.asked = wait.hold is None  # an upgrader's own hold still blocks other waits
        for place in range(scene.told[shares], at):
            each = scene.queue[place]
            if not shares or each.mode is Mode.EXCLUSIVE:
                yield each.owner, 0
        scene.told[shares] = max(scene.told[shares], at)


_NONE: Mapping[int, Wait] = {}
