"""Transitions of a session. Each returns the next state, or None if it is not enabled."""

from broker.wire.cache import READABLE, STEPS, CacheLease, Copy, CopyAction, CopyEvent
from tests.broker.services.cache.coherence.plan import Kind, Plan, Rule
from tests.broker.services.cache.coherence.world import (
    NONE,
    CachedCopy,
    Call,
    Notification,
    Return,
    Session,
    Status,
    Violation,
    World,
)

OWN = (Copy.EXCLUSIVE, Copy.MODIFIED)


def apply_event(
    world: World, plan: Plan, me: int, key: int, event: CopyEvent, kept: int = NONE
) -> tuple[World, CopyAction]:
    """Apply an event to a copy and return the next state and action. `kept` is the new value."""
    session = world.sessions[me]
    held = session.held[key]
    step = STEPS.get((held.state, event))
    if step is None:
        raise Violation(f"{held.state.name} has no {event.name}")
    value, returns = held.value, held.returns
    if step.act is CopyAction.GIVE_BACK:
        if held.state in OWN or not returns:
            changed = value if held.state is Copy.MODIFIED else NONE
            returns = (*returns, Return(session.epoch, changed, keep=False))
        world = _each(world, plan, me, key, Kind.CLAIM, status=Status.LEFT)
    if step.act is CopyAction.KEEP:
        value = kept
    elif step.to not in READABLE and step.to is not held.state:
        value = NONE
    if held.state in READABLE and step.to not in READABLE:
        world = _each(world, plan, me, key, Kind.HIT, term=0)  # mark fetched copies as dropped
    return world.at_held(me, key, state=step.to, value=value, returns=returns), step.act


def _each(world: World, plan: Plan, me: int, key: int, kind: Kind, **fields: int) -> World:
    """Update the session's pending operations of the given kind on `key`."""
    for place, call in enumerate(world.calls):
        if call.status is Status.OPEN and plan.wishes[place] == (me, kind, key):
            world = world.at_call(place, **fields)
    return world


# --- operations -------------------------------------------------------------------------------


def begin(world: World, plan: Plan, place: int) -> World | None:
    """Start an operation."""
    me, kind, key = plan.wishes[place]
    session = world.sessions[me]
    held = session.held[key]
    match kind:
        case Kind.READ:
            return read(world, plan, place)
        case Kind.HIT:
            if held.state not in READABLE:
                return None
            return world.at_call(place, status=Status.OPEN, truths=_truth(world, key))
        case Kind.FLUSH:
            return world.at_call(place, status=Status.OPEN)
        case Kind.WRITE:
            world, act = apply_event(world, plan, me, key, CopyEvent.WRITE)
            if act is CopyAction.WAIT:
                return None
            return world.at_call(place, status=Status.OPEN, term=_era(session))
        case Kind.CLAIM:
            if held.state in OWN:
                return None
            world, act = apply_event(world, plan, me, key, CopyEvent.CLAIM)
            if act is CopyAction.WAIT or (
                held.returns and _is_enabled(plan, Rule.CLAIMS_WAIT_FOR_RETURNS)
            ):
                return None
            return world.at_call(place, status=Status.OPEN, term=session.epoch)
        case Kind.CHANGE:
            if held.state not in OWN or not session.live:
                return None
            world, _ = apply_event(world, plan, me, key, CopyEvent.CHANGE)
            world = world.at_held(me, key, value=place + 1)
            world = becomes_true(world, plan, key, place + 1)
        case Kind.SAVE:
            if held.state is not Copy.MODIFIED or held.returns:
                return None
            back = Return(session.epoch, held.value, keep=True)
            world = world.at_held(me, key, returns=(back,))
        case Kind.EVICT:
            if held.state not in READABLE:
                return None
            world, _ = apply_event(world, plan, me, key, CopyEvent.EVICT)
    return world.at_call(place, status=Status.DONE)


def read(world: World, plan: Plan, place: int) -> World | None:
    """Start or retry a read.

    If a request for the key is already pending, the read waits for the same reply.
    """
    me, kind, key = plan.wishes[place]
    if not world.sessions[me].live:
        return None
    truths = world.calls[place].truths | _truth(world, key)
    world, act = apply_event(world, plan, me, key, CopyEvent.READ)
    if act is CopyAction.WAIT:
        return None
    if act is CopyAction.HIT:
        done = world.calls[place].status is Status.WAITS  # other hits are checked in every state
        return world.at_call(place, status=Status.DONE, truths=0) if done else None
    is_asked = any(
        call.status is Status.OPEN and wish == (me, kind, key)
        for wish, call in zip(plan.wishes, world.calls, strict=True)
    )
    return world.at_call(place, status=Status.LATE if is_asked else Status.OPEN, truths=truths)


def becomes_true(world: World, plan: Plan, key: int, value: int) -> World:
    """Make `value` the current value. Pending reads may return it or an earlier one."""
    world = world.at_key(key, truth=value)
    for place, call in enumerate(world.calls):
        if call.truths and plan.wishes[place].key == key:
            world = world.at_call(place, truths=call.truths | 1 << value)
    return world


def hit(world: World, plan: Plan, place: int) -> World:
    """Run the next step of a local read: fetch the copy, check the lease, recheck the copy."""
    me, _, key = plan.wishes[place]
    call = world.calls[place]
    if call.value == NONE:
        held = world.sessions[me].held[key]
        if held.state not in READABLE:
            return world.at_call(place, **_DONE)
        return world.at_call(place, value=held.value, term=1)
    if not call.as_of:
        if world.sessions[me].live:
            return world.at_call(place, as_of=1)
    elif call.term or not _is_enabled(plan, Rule.DROPPED_COPIES_SAY_SO):
        _must_be_true(call, call.value, "a hit")
    return world.at_call(place, **_DONE)


def leave(world: World, plan: Plan, place: int) -> World:
    """Abandon a write and forget that it is pending."""
    me, _, key = plan.wishes[place]
    return _written(world.at_call(place, status=Status.LEFT), plan, me, key)


# --- replies ----------------------------------------------------------------------------------


def hear(world: World, plan: Plan, place: int) -> World:
    """Handle the reply to an operation."""
    me, kind, key = plan.wishes[place]
    call = world.calls[place]
    if kind is Kind.READ:
        return _hear_read(world, plan, place)
    session = world.sessions[me]
    held = session.held[key]
    world = world.at_call(place, **_DONE)
    if kind is Kind.FLUSH:
        return world
    if kind is Kind.CLAIM:
        if call.value == NONE or call.term != session.epoch or call.as_of <= held.void:
            world, _ = apply_event(world, plan, me, key, CopyEvent.PASSED)
        else:
            world, _ = apply_event(world, plan, me, key, CopyEvent.OWNED, call.value)
        return _tidy(world, plan, me, key)
    as_of = call.as_of if _is_enabled(plan, Rule.REPEATS_ARE_REMEMBERED) else world.applied
    if as_of > held.since:
        is_known = call.term == _era(session) or not _is_enabled(plan, Rule.WRITES_OF_THE_TERM)
        is_known = is_known and call.keep
        world = world.at_held(me, key, since=as_of, value=place + 1 if is_known else NONE)
    return _written(world, plan, me, key)


def _written(world: World, plan: Plan, me: int, key: int) -> World:
    """After the last pending write, cache the value of the newest one if it is still valid."""
    held = world.sessions[me].held[key]
    if held.state is Copy.WRITING and not _under_way(world, plan, me, key, (Kind.WRITE,)):
        is_true = held.since > held.void and world.sessions[me].live
        event = CopyEvent.KEPT if is_true and held.value != NONE else CopyEvent.PASSED
        world, _ = apply_event(world, plan, me, key, event, held.value)
    return _tidy(world, plan, me, key)


def _hear_read(world: World, plan: Plan, place: int) -> World:
    me, _, key = plan.wishes[place]
    call, session = world.calls[place], world.sessions[me]
    held = session.held[key]
    of_term = call.term == session.term or not _is_enabled(plan, Rule.READS_OF_THE_TERM)
    counts = session.live and of_term
    is_kept = counts and call.keep and call.as_of > held.void
    if _is_enabled(plan, Rule.READS_ARE_NOT_OLDER_THAN_WRITES):
        is_kept = is_kept and call.as_of >= held.since
    if held.state is Copy.READING:
        event = CopyEvent.KEPT if is_kept else CopyEvent.PASSED
        world, _ = apply_event(world, plan, me, key, event, call.value)
    if counts:
        _must_be_true(call, call.value, "a read")
        world = world.at_call(place, **_DONE)
    else:
        world = world.at_call(place, **_AGAIN)
    is_true_now = is_kept and held.state is Copy.READING
    for late, other in enumerate(world.calls):
        if other.status is Status.LATE and plan.wishes[late] == plan.wishes[place]:
            if is_true_now or not _is_enabled(plan, Rule.WHO_COMES_LATE_GETS_COPIES):
                _must_be_true(other, call.value, "a late read")
                world = world.at_call(late, **_DONE)
            else:
                world = world.at_call(late, **_AGAIN)
    return _tidy(world, plan, me, key)


def hear_returned(world: World, plan: Plan, me: int, key: int, place: int) -> World:
    """Handle the reply to a key's return, whether it was applied or rejected."""
    held = world.sessions[me].held[key]
    back = held.returns[place]
    rest = (*held.returns[:place], *held.returns[place + 1 :])
    world = world.at_held(me, key, returns=rest, since=max(held.since, back.as_of))
    if back.keep:
        if held.state is Copy.MODIFIED and held.value == back.value:
            world, _ = apply_event(world, plan, me, key, CopyEvent.SAVED)
        world = world.at_held(me, key, since=held.since)
    if held.state is Copy.RETURNING and not rest:
        world, _ = apply_event(world, plan, me, key, CopyEvent.RETURNED)
    return _tidy(world, plan, me, key)


# --- notifications ----------------------------------------------------------------------------


def hear_told(world: World, plan: Plan, me: int, told: Notification) -> World:
    """Handle `Invalidated`."""
    if not plan.echoes:
        rest = tuple(each for each in world.sessions[me].told if each.number > told.number)
        world = world.at_session(me, told=rest)
    return _apply_notification(world, plan, me, told)


def _apply_notification(world: World, plan: Plan, me: int, told: Notification) -> World:
    for news in told.news:
        held = world.sessions[me].held[news.key]
        if not news.recalled and _is_enabled(plan, Rule.VOID_WHAT_IS_OLDER):
            void = max(told.as_of, held.void)
            world = world.at_held(me, news.key, void=void)
        event = CopyEvent.RECALL if news.recalled else CopyEvent.INVALIDATE
        world, _ = apply_event(world, plan, me, news.key, event)
        world = _tidy(world, plan, me, news.key)
    return world.at_session(me, seen=max(told.number, world.sessions[me].seen))


def hear_renewed(world: World, plan: Plan, me: int, renewed: Notification) -> World:
    """Handle `Renewed`, ignoring a reply that a new leader or a fence has superseded."""
    session = world.sessions[me]
    rest = tuple(each for each in session.renewed if each != renewed)
    world = world.at_session(me, renewed=rest)
    match renewed.lease:
        case CacheLease.FENCED if renewed.epoch > session.epoch:
            world = world.at_session(me, epoch=renewed.epoch, live=False)
            for key in range(plan.keys):
                world, _ = apply_event(world, plan, me, key, CopyEvent.FENCED)
                world = world.at_held(me, key, returns=())  # the directory will reject them
        case CacheLease.TERM if renewed.term > session.term:
            world = world.at_session(me, term=renewed.term, live=False, seen=0, told=())
            for key in range(plan.keys):
                world, _ = apply_event(world, plan, me, key, CopyEvent.TERM)
        case CacheLease.LIVE if renewed.epoch == session.epoch:
            if renewed.term == session.term:
                world = _apply_notification(world, plan, me, renewed).at_session(me, live=True)
            elif not _is_enabled(plan, Rule.TERMS_ONLY_GROW):
                world = world.at_session(me, term=renewed.term, live=True)
    return world


def lapse(world: World, _: Plan, me: int) -> World | None:
    """Expire the lease on the session's clock."""
    return world.at_session(me, live=False) if world.sessions[me].live else None


# --- helpers ----------------------------------------------------------------------------------

_ASKED = (Kind.READ, Kind.WRITE, Kind.CLAIM)
"""Operations whose replies carry the state of a key."""
_DONE = {"status": Status.DONE, "truths": 0, "as_of": 0, "value": NONE, "term": 0, "keep": True}
_AGAIN = {"status": Status.WAITS, "as_of": 0, "value": NONE, "term": 0, "keep": True}


def _is_enabled(plan: Plan, rule: Rule) -> bool:
    return rule not in plan.without


def _truth(world: World, key: int) -> int:
    return 1 << world.keys[key].truth


def _era(session: Session) -> int:
    """Return the term and epoch combined into one number, or 0 without a valid lease."""
    return 16 * session.term + session.epoch if session.live else 0


def _must_be_true(call: Call, value: int, what: str) -> None:
    if not call.truths >> value & 1:
        raise Violation(f"{what} returns {value}, which was stale before it started")


def _under_way(world: World, plan: Plan, me: int, key: int, kinds: tuple[Kind, ...]) -> bool:
    """Return whether an operation of one of `kinds` on `key` awaits a reply."""
    return any(
        call.status is Status.OPEN and wish.session == me and wish.key == key and wish.kind in kinds
        for wish, call in zip(plan.wishes, world.calls, strict=True)
    )


def _tidy(world: World, plan: Plan, me: int, key: int) -> World:
    """Reset a copy's log indexes once no pending request can bring an older reply."""
    held: CachedCopy = world.sessions[me].held[key]
    if (held.void or held.since) and not (held.returns or _under_way(world, plan, me, key, _ASKED)):
        return world.at_held(me, key, void=0, since=0)
    return world
