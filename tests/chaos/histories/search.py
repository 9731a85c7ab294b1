"""Checks that the operations on one lock are linearizable (Wing & Gong 1993).

    can be next           an operation that started before all remaining ones ended
    must be linearized    completed operations; grants in the order of their tokens
    may be, at most once  incomplete operations, since they may have taken effect
                          a lease expiry, after its client's deadline

Paths that reach the same remaining operations and state are explored once (Lowe 2017). The search
is bounded. Hitting the step limit is reported as undecided, not as a violation.
"""

from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from tests.chaos.histories.history import End, History, Kind, Operation
from tests.chaos.histories.model import State, is_free_for, step
from tests.chaos.histories.rules import new_tokens

STEPS_MAX = 300_000

_BLOCKED = (End.BUSY, End.TIMEOUT)
"""Outcomes that are valid only while the lock is unavailable."""
_OVER = (End.DEADLOCK, End.CANCELLED, End.LOST)
"""Outcomes of waits that ended otherwise. Until then they may have blocked others."""


class SearchResult(NamedTuple):
    """The result of a search."""

    steps: int
    decided: bool
    stuck: str = ""  #: if no valid order was found, how far the longest one got


class _Place(NamedTuple):
    """A search position: the operations linearized so far and the resulting state."""

    first: int  #: all required operations before this index are linearized
    done: int  #: bit mask of linearized operations, starting at `first`
    used: frozenset[int]  #: linearized optional operations
    ended: frozenset[str]  #: expired leases
    grant: int  #: number of tokens granted
    state: State


class Search:
    """The linearizability search for one lock."""

    def __init__(self, history: History, operations: list[Operation]) -> None:
        """Prepare the search from all operations on the lock."""
        must = [operation for operation in operations if _must(operation)]
        self._must = sorted(must, key=lambda operation: (operation.began, operation.ended))
        self._may = [each for each in operations if each.end is End.UNKNOWN]
        self._until = {
            name: history.leases[name].until
            for name in {operation.lease for operation in operations}
            if name in history.leases
        }
        self._delays = any(operation.delay for operation in operations)
        grants = sorted(new_tokens(self._must), key=lambda operation: operation.token)
        self._turn = {id(operation): place for place, operation in enumerate(grants)}
        self._excused = {
            id(operation)
            for operation in self._must
            if operation.end in _BLOCKED and _may_have_waited_behind(operation, operations)
        }

    def run(self, steps_max: int = STEPS_MAX) -> SearchResult:
        """Run the search for at most `steps_max` steps."""
        stack = [iter([_Place(0, 0, frozenset(), frozenset(), 0, State())])]
        seen: set[_Place] = set()
        furthest: _Place | None = None
        while stack:
            place = next(stack[-1], None)
            if place is None:
                stack.pop()
                continue
            if place in seen:
                continue
            seen.add(place)
            if furthest is None or place.first > furthest.first:
                furthest = place
            if place.first == len(self._must):
                return SearchResult(len(seen), True)
            if len(seen) >= steps_max:
                return SearchResult(len(seen), False, self._describe(furthest))
            stack.append(self._next(place))
        assert furthest is not None
        return SearchResult(len(seen), True, self._describe(furthest))

    def _next(self, place: _Place) -> Iterator[_Place]:
        """Yield the successor positions, trying required operations before optional ones."""
        open_, bound = self._open(place)
        for index in sorted(open_, key=lambda index: self._must[index].ended):
            operation = self._must[index]
            if operation.began > bound:
                continue
            after = self._do(place, operation, open_)
            if after is not None:
                yield self._behind(place, index, after)
        for lease in sorted({hold.lease for hold in place.state.holds}):
            if self._until.get(lease, inf) <= bound:
                rest = place.state.without(lease)
                yield place._replace(ended=place.ended | {lease}, state=rest)
        for number, operation in enumerate(self._may):
            if number in place.used or operation.began > bound or operation.lease in place.ended:
                continue
            after = step(place.state, operation)
            if after is not None and after != place.state:
                yield place._replace(used=place.used | {number}, state=after)

    def _open(self, place: _Place) -> tuple[list[int], float]:
        """Return the started but not linearized operations, and their earliest end time."""
        must, done, bound = self._must, place.done, inf
        found: list[int] = []
        for index in range(place.first, len(must)):
            operation = must[index]
            if operation.began > bound:
                break
            if not done >> (index - place.first) & 1:
                found.append(index)
                bound = min(bound, operation.ended)
        return found, bound

    def _do(self, place: _Place, operation: Operation, open_: list[int]) -> State | None:
        state = place.state
        if operation.end in _BLOCKED:
            blocked = not is_free_for(state, operation) or id(operation) in self._excused
            blocked = blocked or (self._delays and bool(place.ended))
            return state if blocked or self._has_rival(operation, open_) else None
        if operation.end in _OVER:
            return state
        if operation.granted and operation.lease in place.ended:
            return None
        turn = self._turn.get(id(operation))
        if turn is not None and turn != place.grant:
            return None
        return step(state, operation)

    def _has_rival(self, operation: Operation, open_: list[int]) -> bool:
        """Return whether another owner may currently be queued ahead of this operation."""
        others = (self._must[index] for index in open_)
        return any(each.owner != operation.owner and _may_wait(each) for each in others)

    def _behind(self, place: _Place, index: int, state: State) -> _Place:
        first, done = place.first, place.done | 1 << (index - place.first)
        while done & 1:
            first, done = first + 1, done >> 1
        grant = place.grant + (id(self._must[index]) in self._turn)
        return _Place(first, done, place.used, place.ended, grant, state)

    def _describe(self, place: _Place) -> str:
        open_, _ = self._open(place)
        waiting = "; ".join(str(self._must[index]) for index in open_[:5])
        return f"after {place.first} of {len(self._must)} the lock is {place.state}: {waiting}"


def _must(operation: Operation) -> bool:
    """Return whether the operation's response constrains the state of the lock."""
    if operation.end is End.REFUSED:
        return operation.kind is Kind.RELEASE
    return operation.end is not End.UNKNOWN


def _may_wait(operation: Operation) -> bool:
    return operation.kind is not Kind.RELEASE and operation.waits and operation.end is not End.BUSY


def _may_have_waited_behind(operation: Operation, operations: list[Operation]) -> bool:
    """Return whether a request with an unknown outcome may have been queued ahead."""
    return any(
        each.end is End.UNKNOWN
        and each.owner != operation.owner
        and _may_wait(each)
        and each.began <= operation.ended
        for each in operations
    )
