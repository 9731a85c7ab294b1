"""Transitions of the shard leader. Each returns the next state, or None if it is not enabled."""

from broker.wire.cache import KEY_STEPS, CacheLease, KeyAction, KeyEvent, KeyState
from tests.broker.services.cache.coherence.plan import Kind, Plan, Rule
from tests.broker.services.cache.coherence.world import (
    NO_SESSION,
    NONE,
    Entry,
    KeyNotice,
    LeaseStatus,
    Notification,
    Return,
    Violation,
    World,
    put,
)

TOLD_MAX = 3
"""Maximum number of notifications in transit to a session. Older ones are lost."""


def turn(world: World, key: int, want: KeyEvent) -> tuple[World, KeyAction]:
    """Apply an event to a key and return the next state and the required action."""
    found = KEY_STEPS.get((world.keys[key].state, want))
    if found is None:
        raise Violation(f"{world.keys[key].state.name} has no {want.name}")
    if found.to is world.keys[key].state:
        return world, found.action
    return world.at_key(key, state=found.to), found.action


# --- requests ---------------------------------------------------------------------------------


def serve(world: World, plan: Plan, place: int) -> World | None:
    """Handle a request, possibly a duplicate. Return None if it must wait or is complete."""
    wish, call = plan.wishes[place], world.calls[place]
    if call.as_of and not plan.repeats:
        return None
    if wish.kind is Kind.READ:
        return _read(world, wish.session, wish.key, place)
    key = world.keys[wish.key]
    if key.write == place or any(entry.wish == place for entry in world.log):
        return None
    if plan.batching and wish.kind is Kind.WRITE and key.state is not KeyState.QUIET:
        waits = key.waits | 1 << place
        return None if waits == key.waits else world.at_key(wish.key, waits=waits)
    is_flush = wish.kind is Kind.FLUSH
    me = 0 if is_flush else 1 << wish.session  # the writer needs no invalidation
    if plan.batching and place % 2:
        me = 0  # unless its write is to be batched
    if not _knows_copies(world, plan, wish.session):
        return None
    if key.owner not in (NO_SESSION, wish.session) and not is_flush:
        world, action = turn(world, wish.key, KeyEvent.WRITE_OWNED)
        return _recall(world, wish.key) if action is KeyAction.RECALL else None
    others = (key.copies | (1 << key.owner if key.owner != NO_SESSION else 0)) & ~me
    awaits = sum(
        1 << other
        for other, guest in enumerate(world.guests)
        if others >> other & 1 and guest.ticket is LeaseStatus.LIVE
    )
    world, action = turn(world, wish.key, KeyEvent.WRITE_SHARED if awaits else KeyEvent.WRITE)
    if action is KeyAction.WAIT:
        return None
    for other in range(plan.sessions):
        if others >> other & 1:
            aloud = bool(awaits >> other & 1)
            world = _notify(world, other, wish.key, recalled=False, aloud=aloud)
    left = key.copies & me if Rule.WRITERS_STAY_NOTED not in plan.without else 0
    world = world.at_key(wish.key, copies=left, awaits=awaits, write=place)
    return _propose_write(world, plan, wish.key) if action is KeyAction.PROPOSE else world


def _propose_write(world: World, plan: Plan, place: int) -> World:
    """Propose the key's current write, after the waiting writes that are batched with it."""
    key = world.keys[place]
    waits = key.waits if plan.wishes[key.write].kind is Kind.WRITE else 0
    if key.owner != NO_SESSION or (key.copies and Rule.CROWDS_FIND_NOTHING not in plan.without):
        waits = 0
    for other in range(len(plan.wishes)):
        if waits >> other & 1:
            world = _propose(world, Entry(other, crowded=True))
    world = _propose(world, Entry(key.write, crowded=bool(waits)))
    return world.at_key(place, waits=key.waits & ~waits, beside=waits | 1 << key.write)


def _knows_copies(world: World, plan: Plan, writer: int) -> bool:
    """Return whether no session can have copies that only an earlier leader tracked."""
    if Rule.NEW_LEADERS_WAIT in plan.without:
        return True
    return not any(
        guest.ticket is LeaseStatus.UNKNOWN
        and (me != writer or Rule.NEW_LEADERS_WAIT_FOR_WRITERS not in plan.without)
        for me, guest in enumerate(world.guests)
    )


def _read(world: World, me: int, place: int, call: int) -> World | None:
    key = world.keys[place]
    want = KeyEvent.READ if key.owner in (NO_SESSION, me) else KeyEvent.READ_OWNED
    world, action = turn(world, place, want)
    if action is KeyAction.RECALL:
        return _recall(world, place)
    if action is not KeyAction.ANSWER:
        return None
    keep = key.owner == NO_SESSION  # an owned key is recalled, not invalidated
    if keep:
        world = world.at_key(place, copies=key.copies | 1 << me)
    return world.at_call(call, as_of=world.applied, value=key.value, term=world.term, keep=keep)


def say_as_before(world: World, plan: Plan, call: int) -> World | None:
    """Let the previous leader, unaware that it is deposed, answer a read."""
    key = plan.wishes[call].key
    if world.past is None or world.calls[call].as_of or world.past.values[key] == NONE:
        return None
    return world.at_call(
        call, as_of=world.past.applied, value=world.past.values[key], term=world.term - 1
    )


def take_back(world: World, _: Plan, me: int, place: int, number: int) -> World | None:
    """Handle `ReturnCached`. It needs no invalidations, because no other copy can exist."""
    back = world.sessions[me].held[place].returns[number]
    entry = Entry(returned=(me, place, back))
    if back.as_of or entry in world.log:
        return None
    if world.keys[place].owner != me and not world.log:
        return answer_return(world, me, place, back)  # no log entry, which bounds the search
    return _propose(world, entry)


def answer_return(world: World, me: int, place: int, back: Return) -> World:
    """Answer a key's return, whether or not it was applied."""
    returns = world.sessions[me].held[place].returns
    if back not in returns:
        return world
    answered = back._replace(as_of=world.applied)
    return world.at_held(me, place, returns=put(returns, returns.index(back), answered))


def _propose(world: World, entry: Entry) -> World:
    return world._replace(log=(*world.log, entry))


# --- notifications ----------------------------------------------------------------------------


def _recall(world: World, key: int) -> World:
    return _notify(world, world.keys[key].owner, key, recalled=True, aloud=True)


def _notify(world: World, session: int, key: int, *, recalled: bool, aloud: bool) -> World:
    guest = world.guests[session]
    number = guest.number + 1
    kept = tuple(each for each in guest.news if (each.key, each.recalled) != (key, recalled))
    news = (*kept, KeyNotice(number, key, recalled))
    world = world.at_guest(session, number=number, news=news)
    if not aloud:
        return world
    told = Notification(world.term, number, world.applied, news)
    return world.at_session(session, told=(*world.sessions[session].told, told)[-TOLD_MAX:])


def see(world: World, plan: Plan, me: int) -> World | None:
    """Handle an acknowledgment from `SeeInvalidated` or a renewal, unless it is redundant."""
    session, guest = world.sessions[me], world.guests[me]
    if session.term != world.term:
        return None
    rest = tuple(each for each in guest.news if each.recalled or each.number > session.seen)
    if rest == guest.news:
        return None
    world = world.at_guest(me, news=rest)
    unseen = {each.key for each in rest if not each.recalled}
    keys = [key for key in range(len(world.keys)) if key not in unseen]
    return _cleared(world, plan, me, keys)


def _cleared(world: World, plan: Plan, me: int, keys: list[int]) -> World:
    """Record that the session can no longer read `keys`, and propose the unblocked writes."""
    for place in keys:
        key = world.keys[place]
        if key.awaits >> me & 1:
            world = world.at_key(place, awaits=key.awaits & ~(1 << me))
            if not world.keys[place].awaits:
                world, action = turn(world, place, KeyEvent.CLEARED)
                assert action is KeyAction.PROPOSE
                world = _propose_write(world, plan, place)
    return world


def remind(world: World, _: Plan, me: int) -> World | None:
    """Resend the recalls of keys that have not been returned."""
    guest = world.guests[me]
    if world.sessions[me].told or not any(each.recalled for each in guest.news):
        return None
    told = Notification(world.term, guest.number, world.applied, guest.news)
    return world.at_session(me, told=(told,))


# --- leases -----------------------------------------------------------------------------------


def renew(world: World, plan: Plan, me: int) -> World | None:
    """Answer `RenewCache`, as the leader does after a round of heartbeats."""
    session, guest = world.sessions[me], world.guests[me]
    if session.live and not guest.news and session.term == world.term:
        return None
    if guest.fencing and Rule.FENCES_HOLD not in plan.without:
        return None
    if session.epoch != guest.epoch:
        told = Notification(world.term, 0, world.applied, (), CacheLease.FENCED, guest.epoch)
    elif session.term != world.term:
        told = Notification(world.term, 0, world.applied, (), CacheLease.TERM, guest.epoch)
    else:
        if guest.unsure:
            world = world.at_guest(me, unsure=False)
            for key in range(plan.keys):
                world = _notify(world, me, key, recalled=False, aloud=False)
        world = (see(world, plan, me) or world).at_guest(me, ticket=LeaseStatus.LIVE)
        guest = world.guests[me]
        news = () if Rule.RENEWALS_TELL in plan.without else guest.news
        told = Notification(
            world.term, guest.number, world.applied, news, CacheLease.LIVE, guest.epoch
        )
    if told in session.renewed:
        return world
    under_way = (*session.renewed, told)[-plan.renewals :]
    return world.at_session(me, renewed=under_way)


def expire(world: World, plan: Plan, me: int) -> World | None:
    """Expire a lease on the directory's clock, which implies expiry on the session's clock."""
    if world.guests[me].ticket is LeaseStatus.OVER:
        return None
    late = tuple(each for each in world.sessions[me].renewed if each.lease is not CacheLease.LIVE)
    world = world.at_session(me, renewed=late, live=False).at_guest(me, ticket=LeaseStatus.OVER)
    return _cleared(world, plan, me, list(range(len(world.keys))))


def fence(world: World, _: Plan, me: int) -> World | None:
    """Fence a session with an expired lease if another session needs a key that it owns."""
    guest = world.guests[me]
    wanted = any(key.owner == me and key.state is KeyState.RECALLING for key in world.keys)
    if guest.ticket is not LeaseStatus.OVER or guest.fencing or not wanted:
        return None
    return _propose(world.at_guest(me, fencing=True), Entry(fenced=me))
