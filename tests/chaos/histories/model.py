"""The sequential model of a lock against which histories are checked.

    State = the holders, sorted by owner, and the last token
    step(state, operation) -> the next state, or None if the response is invalid

Waiters are not part of the state; only grants are. BUSY and TIMEOUT are valid if another owner
holds the lock in a conflicting mode or may be waiting for it, which `search.py` determines. A
failed acquire does not change the state.
"""

from typing import NamedTuple

from tests.chaos.histories.history import End, Kind, Mode, Operation


class Hold(NamedTuple):
    """One owner's hold on a lock. `token` is 0 while it is unknown."""

    owner: str
    mode: Mode
    count: int  # type: ignore[assignment]  # shadows tuple.count
    token: int
    lease: str


class State(NamedTuple):
    """The state of one lock."""

    holds: tuple[Hold, ...] = ()
    token: int = 0  #: the last known token granted

    def of(self, owner: str) -> Hold | None:
        """Return an owner's hold, or None."""
        return next((hold for hold in self.holds if hold.owner == owner), None)

    def having(self, hold: Hold, token: int = 0) -> State:
        """Return the state with `hold` replacing its owner's previous hold."""
        rest = [other for other in self.holds if other.owner != hold.owner]
        if hold.count:
            rest.append(hold)
        return State(tuple(sorted(rest)), token or self.token)

    def without(self, lease: str) -> State:
        """Return the state after a lease has expired."""
        return State(tuple(hold for hold in self.holds if hold.lease != lease), self.token)


def is_free_for(state: State, operation: Operation) -> bool:
    """Return whether the current holders are compatible with the requested mode."""
    others = [hold for hold in state.holds if hold.owner != operation.owner]
    match operation.mode:
        case Mode.EXCLUSIVE:
            return not others
        case Mode.SHARED:
            return all(hold.mode is Mode.SHARED for hold in others)
        case Mode.PERMIT:
            return len(others) < operation.limit


def step(state: State, operation: Operation) -> State | None:
    """Return the state after an operation takes effect, or None if that is invalid."""
    match operation.kind:
        case Kind.ACQUIRE:
            return _acquire(state, operation)
        case Kind.CONVERT:
            return _convert(state, operation)
        case Kind.RELEASE:
            return _release(state, operation)


def _acquire(state: State, operation: Operation) -> State | None:
    own = state.of(operation.owner)
    if own is not None:
        again = _again(own, operation)
        return None if again is None else state.having(again)
    if operation.count > 1 or not is_free_for(state, operation):
        return None
    if operation.token and operation.token <= state.token:
        return None
    hold = Hold(operation.owner, operation.mode, 1, operation.token, operation.lease)
    return state.having(hold, operation.token)


def _again(own: Hold, operation: Operation) -> Hold | None:
    """Return the hold after a reentrant acquire, which must keep its token."""
    if own.mode is not operation.mode and own.mode is not Mode.EXCLUSIVE:
        return None
    if own.token and operation.token not in (0, own.token):
        return None
    if operation.count not in (0, own.count + 1):
        return None
    return own._replace(count=own.count + 1, token=own.token or operation.token)


def _convert(state: State, operation: Operation) -> State | None:
    own, mode = state.of(operation.owner), operation.mode
    if own is None:
        return None
    if own.mode is mode or mode is Mode.SHARED:
        if own.token and operation.token not in (0, own.token):
            return None
        return state.having(own._replace(mode=mode, token=own.token or operation.token))
    if not is_free_for(state, operation):
        return None
    if operation.token and operation.token <= state.token:
        return None
    return state.having(own._replace(mode=mode, token=operation.token), operation.token)


def _release(state: State, operation: Operation) -> State | None:
    own = state.of(operation.owner)
    its = own is not None and operation.token in (0, own.token or operation.token)
    if operation.end is End.REFUSED:
        return None if its and own is not None and own.token else state
    if own is None or not its:
        return None
    if operation.end is End.DONE and operation.count != own.count - 1:
        return None
    return state.having(own._replace(count=own.count - 1))
