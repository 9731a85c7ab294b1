"""Breadth-first search of the state space, so that a violation has the shortest trace."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tests.broker.services.cache.coherence import directory, log, session
from tests.broker.services.cache.coherence.checks import check, is_quiet
from tests.broker.services.cache.coherence.normalization import normalize
from tests.broker.services.cache.coherence.plan import Kind, Plan, Rule
from tests.broker.services.cache.coherence.world import (
    CachedCopy,
    Call,
    Key,
    Session,
    SessionRecord,
    Status,
    Violation,
    World,
)


class Step(NamedTuple):
    """A candidate transition. It is not enabled if `act` returns None."""

    act: Callable[..., World | None]  #: called with the world, the plan and `what`
    what: tuple[Any, ...]

    def __str__(self) -> str:
        return " ".join([self.act.__name__, *map(str, self.what)])


NEEDLESS = (session.begin, session.lapse, directory.expire, directory.fence, log.elect)
"""Transitions that must not be necessary for the system to become quiescent."""


class SearchResult(NamedTuple):
    """The result of a search."""

    states: int
    violation: str = ""
    story: tuple[str, ...] = ()  #: the steps that led to the violation


def first(plan: Plan) -> World:
    """Return the initial state, in which every session has joined and has a valid lease."""
    return World(
        keys=(Key(),) * plan.keys,
        guests=(SessionRecord(),) * plan.sessions,
        sessions=(Session((CachedCopy(),) * plan.keys),) * plan.sessions,
        calls=(Call(),) * len(plan.wishes),
    )


def walk(plan: Plan) -> SearchResult:
    """Explore all reachable states, stopping at the first violation."""
    worlds = [first(plan)]
    places = {worlds[0]: 0}
    came: list[tuple[int, Step | None]] = [(0, None)]
    sources: list[list[int]] = [[]]  #: predecessors of each state, excluding NEEDLESS steps
    for place, world in enumerate(worlds):  # the list grows during iteration
        for step in steps(world, plan):
            try:
                after = step.act(world, plan, *step.what)
                if after is None:
                    continue
                if after not in places:
                    after = normalize(after)
                found = places.setdefault(after, len(worlds))
                if found == len(worlds):
                    worlds.append(after)
                    came.append((place, step))
                    sources.append([])
                    check(after, plan)
                if step.act not in NEEDLESS:
                    sources[found].append(place)
            except Violation as violation:
                return SearchResult(len(worlds), str(violation), (*_trace(came, place), str(step)))
    stuck = _stuck(worlds, sources)
    if stuck is not None:
        return SearchResult(
            len(worlds), f"never becomes quiescent: {worlds[stuck]}", _trace(came, stuck)
        )
    return SearchResult(len(worlds))


def replay(plan: Plan, story: str) -> str:
    """Replay a trace and return the violation that it leads to.

    Each step may be abbreviated to an unambiguous prefix. The result is "" if there is no violation
    or if a step is not enabled.
    """
    world = first(plan)
    for said in story.split(", "):
        found = [step for step in steps(world, plan) if f"{step} ".startswith(f"{said} ")]
        assert len(found) < 2, f"{said}: {[*map(str, found)]}"
        try:
            after = found[0].act(world, plan, *found[0].what) if found else None
            if after is None:
                return ""
            world = normalize(after)
            check(world, plan)
        except Violation as violation:
            return str(violation)
    return ""


def steps(world: World, plan: Plan) -> Iterator[Step]:
    """Yield all candidate transitions from `world`."""
    for place, (wish, call) in enumerate(zip(plan.wishes, world.calls, strict=True)):
        if call.status is Status.NEW:
            yield Step(session.begin, (place,))
        elif call.status is Status.WAITS:
            yield Step(session.read, (place,))
        elif call.status is Status.OPEN and wish.kind is Kind.HIT:
            yield Step(session.hit, (place,))
        elif call.status is Status.DONE and plan.repeats and wish.kind in (Kind.WRITE, Kind.CLAIM):
            yield Step(directory.serve, (place,))
        elif call.status in (Status.OPEN, Status.LEFT):
            yield Step(directory.serve, (place,))
            if wish.kind is Kind.READ:
                yield Step(directory.say_as_before, (place,))
            if call.status is Status.OPEN:
                if call.as_of:
                    yield Step(session.hear, (place,))
                elif wish.kind is Kind.WRITE and Rule.WRITES_STAY_UNDER_WAY in plan.without:
                    yield Step(session.leave, (place,))
    for me, one in enumerate(world.sessions):
        yield from _of_session(me, one, plan)
    if world.log:
        yield Step(log.apply, ())
    if world.term < plan.terms:
        for length in range(len(world.log) + 1):
            yield Step(log.elect, (length,))


def _of_session(me: int, one: Session, plan: Plan) -> Iterator[Step]:
    for told in one.told:
        yield Step(session.hear_told, (me, told))
    for renewed in one.renewed:
        yield Step(session.hear_renewed, (me, renewed))
    for key, held in enumerate(one.held):
        for number, back in enumerate(held.returns):
            yield Step(directory.take_back, (me, key, number))
            if back.as_of:
                yield Step(session.hear_returned, (me, key, number))
    yield Step(directory.see, (me,))
    yield Step(directory.remind, (me,))
    yield Step(directory.renew, (me,))
    if me in plan.lapsing:
        if one.live and plan.early:
            yield Step(session.lapse, (me,))
        yield Step(directory.expire, (me,))
        yield Step(directory.fence, (me,))


def _trace(came: list[tuple[int, Step | None]], place: int) -> tuple[str, ...]:
    story = []
    while place:
        place, step = came[place]
        story.append(str(step))
    return tuple(reversed(story))


def _stuck(worlds: list[World], sources: list[list[int]]) -> int | None:
    """Return the index of the first state that cannot reach a quiescent one, or None."""
    todo = [place for place, world in enumerate(worlds) if is_quiet(world)]
    good = bytearray(len(worlds))
    for place in todo:
        good[place] = True
    while todo:
        for source in sources[todo.pop()]:
            if not good[source]:
                good[source] = True
                todo.append(source)
    stuck = good.find(0)
    return None if stuck < 0 else stuck
