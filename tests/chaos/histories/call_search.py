"""Checks that the calls on each cache key are linearizable.

The order must respect real time (Wing & Gong 1993). A call that changes nothing and is valid in the
current state is linearized immediately, since it can always go first. The search therefore branches
only on writes, and versions, which increase with the shard's log, leave few choices:

    v1 --> v2 --(a delete, version unknown)--> no value --> v4 --> ...

An incomplete call may take effect at any point after it started. A position that failed is not
retried with fewer incomplete calls available (Lowe 2017).
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from math import inf
from typing import NamedTuple

from tests.chaos.histories.calls import WRONG, Call, CallType, Value, step, unanswered
from tests.chaos.histories.history import NEVER
from tests.chaos.histories.rules import Violation
from tests.chaos.histories.search import SearchResult

PLACES_MAX = 200_000
"""Search limit. A valid history needs slightly more positions than it has writes."""
UNSEEN = "an unobserved value"


class Verdict(NamedTuple):
    """The violations found and the amount of work done."""

    objections: list[Violation]
    calls: int
    steps: int


def check_calls(calls: Iterable[Call], places_max: int = PLACES_MAX) -> Verdict:
    """Check the calls of each key separately, which suffices (Herlihy & Wing 1990)."""
    by_key: defaultdict[str, list[Call]] = defaultdict(list)
    for call in calls:
        by_key[call.key].append(call)
    objections, steps = [], 0
    for key, each in sorted(by_key.items()):
        objections += [Violation(rule, f"{key}: {text}") for rule, text in _check_versions(each)]
        found = CallSearch(each).run(places_max)
        steps += found.steps
        if found.stuck:
            rule = "some order explains all calls"
            if not found.decided:
                rule += f" (none found in {found.steps} steps)"
            objections.append(Violation(rule, f"{key}: {found.stuck}"))
    return Verdict(objections, sum(map(len, by_key.values())), steps)


def check_unwritten_reads(calls: Iterable[Call]) -> Iterator[Violation]:
    """Yield a violation for each string that was read before any call wrote it.

    This is the only check for keys that have no stronger guarantee.
    """
    began = {(c.key, c.value): c.began for c in calls if c.did is not CallType.READ}
    for call in calls:
        known = call.did is not CallType.READ or not isinstance(call.value, str)
        if not known and began.get((call.key, call.value), inf) > call.ended:
            yield Violation("what is read was written", f"{call.key}: {call}")


def _check_versions(calls: list[Call]) -> Iterator[Violation]:
    """Check that values and versions map one to one and that versions never regress."""
    versions: dict[Value, int] = {}
    values: dict[int, Value] = {}
    for call in calls:
        if call.version and (
            versions.setdefault(call.value, call.version) != call.version
            or values.setdefault(call.version, call.value) != call.value
        ):
            text = f"{call}, version {call.version}: it was {versions[call.value]}"
            yield Violation("each value has its version", text)
    newest: Call | None = None
    ended = deque(sorted((c for c in calls if c.ended < NEVER), key=lambda call: call.ended))
    for call in sorted(calls, key=lambda call: call.began):
        while ended and ended[0].ended < call.began:
            before = ended.popleft()
            if _version(before, versions) > (0 if newest is None else _version(newest, versions)):
                newest = before
        version = _version(call, versions)
        if newest is not None and 0 < version < _version(newest, versions):
            yield Violation("versions never regress", f"{call}, after {newest}")


def _version(call: Call, versions: dict[Value, int]) -> int:
    """Return the version that the key had during a call, or 0 if it is unknown."""
    return versions.get(call.value, 0) if call.done else 0


class _Place(NamedTuple):
    """A search position: the calls linearized so far and the resulting value."""

    ahead: int  #: the first call that starts after an open call has ended
    open: tuple[int, ...]  #: calls that have started but are not linearized
    turn: int  #: number of linearized writes with known versions
    used: frozenset[int]  #: linearized incomplete calls
    state: Value


class CallSearch:
    """The linearizability search for one key."""

    def __init__(self, calls: Iterable[Call]) -> None:
        """Prepare the search from all calls on the key."""
        known = list(calls)
        seen = {call.value for call in known if call.did is CallType.READ}
        seen |= {call.over for call in known if call.did is CallType.REPLACE}
        versions = {call.value: call.version for call in known if call.version}
        known = [
            call._replace(version=versions.get(call.value, 0))
            if call.value in seen or not isinstance(call.value, str)
            else call._replace(value=UNSEEN)
            for call in known
        ]
        answered = [call for call in known if call.ended < NEVER]
        self._calls = sorted(answered, key=lambda call: (call.began, call.ended))
        self._late = sorted(
            (call for call in known if call.ended == NEVER and call.did is not CallType.READ),
            key=lambda call: call.began,
        )
        self._wanted: dict[Value, float] = {}
        for call in self._calls:
            if call.did is CallType.READ:
                self._wanted.setdefault(call.value, call.began)
        changes = [call for call in self._calls if _changes(call)]
        self._turns = sorted({each.version for each in (*changes, *self._late) if each.version})

    def run(self, places_max: int = PLACES_MAX) -> SearchResult:
        """Run the search, visiting at most `places_max` positions."""
        first = self._settled(_Place(0, (), 0, frozenset(), None))
        path, ways = [first], [self._next(first)]
        failed: defaultdict[tuple[int, tuple[int, ...], int, Value], list[frozenset[int]]]
        failed, steps, furthest = defaultdict(list), 1, [first]
        while ways:
            if not path[-1].open:
                return SearchResult(steps, True)
            place = next(ways[-1], None)
            if place is None:
                path.pop()
                ways.pop()
                continue
            tried = failed[place.ahead, place.open, place.turn, place.state]
            if any(used <= place.used for used in tried):
                continue
            tried.append(place.used)
            path.append(place)
            ways.append(self._next(place))
            steps += 1
            if place.ahead - len(place.open) > furthest[-1].ahead - len(furthest[-1].open):
                furthest = path[-4:]
            if steps >= places_max:
                return SearchResult(steps, False, self._describe(furthest))
        return SearchResult(steps, True, self._describe(furthest))

    def _next(self, place: _Place) -> Iterator[_Place]:
        """Yield the successor positions, trying completed calls before incomplete ones."""
        calls, due = self._calls, self._due(place)
        for index in sorted(place.open, key=lambda index: calls[index].ended):
            call = calls[index]
            if call.did is CallType.READ or (call.version and call.version != due):
                continue
            state = step(place.state, call)
            if state != WRONG:
                rest = tuple(each for each in place.open if each != index)
                turn = place.turn + bool(call.version)
                yield self._settled(place._replace(open=rest, turn=turn, state=state))
        bound = min((calls[index].ended for index in place.open), default=inf)
        changed = min((calls[i].ended for i in place.open if _changes(calls[i])), default=inf)
        alike: set[tuple[CallType, Value, Value]] = set()
        for index, call in enumerate(self._late):
            if call.began > bound:
                return
            if index in place.used or (call.version and call.version != due):
                continue
            if call.value is not None and self._wanted.get(call.value, 0.0) > changed:
                continue  # it would be overwritten before any call reads it
            what = (call.did, call.value, call.over)
            if what in alike:
                continue
            alike.add(what)
            state = unanswered(place.state, call)
            if state not in (WRONG, place.state):
                used, turn = place.used | {index}, place.turn + bool(call.version)
                yield self._settled(place._replace(used=used, turn=turn, state=state))

    def _due(self, place: _Place) -> int:
        """Return the next known version to linearize, or 0 if none is left."""
        return self._turns[place.turn] if place.turn < len(self._turns) else 0

    def _settled(self, place: _Place) -> _Place:
        """Linearize all open calls that change nothing and are valid at this position."""
        calls, state = self._calls, place.state
        ahead, open_ = place.ahead, list(place.open)
        while True:
            bound = min((calls[index].ended for index in open_), default=inf)
            while ahead < len(calls) and calls[ahead].began <= bound:
                bound = min(bound, calls[ahead].ended)
                open_.append(ahead)
                ahead += 1
            rest = [index for index in open_ if not _is_idle(state, calls[index])]
            if len(rest) == len(open_):
                return place._replace(ahead=ahead, open=tuple(rest))
            open_ = rest

    def _describe(self, path: list[_Place]) -> str:
        place, stood = path[-1], " -> ".join(repr(place.state) for place in path)
        waiting = "; ".join(str(self._calls[index]) for index in place.open[:6])
        done = place.ahead - len(place.open)
        return f"after {done} of {len(self._calls)} there stands {stood}; then {waiting}"


def _changes(call: Call) -> bool:
    return call.done and call.did is not CallType.READ


def _is_idle(state: Value, call: Call) -> bool:
    return not _changes(call) and step(state, call) != WRONG
