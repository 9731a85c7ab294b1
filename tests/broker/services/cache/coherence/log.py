"""Transitions of the shard's log: applying entries and changing leaders."""

from broker.wire.cache import KeyEvent, KeyState
from tests.broker.services.cache.coherence.directory import answer_return, turn
from tests.broker.services.cache.coherence.plan import Kind, Plan, Rule
from tests.broker.services.cache.coherence.session import becomes_true
from tests.broker.services.cache.coherence.world import (
    NO_SESSION,
    NONE,
    DeposedLeader,
    LeaseStatus,
    Return,
    SessionRecord,
    Status,
    Violation,
    World,
)


def apply(world: World, plan: Plan) -> World:
    """Apply the oldest proposed entry."""
    entry = world.log[0]
    world = world._replace(log=world.log[1:], applied=world.applied + 1)
    if entry.returned is not None:
        return _returned(world, *entry.returned)
    if entry.fenced != NO_SESSION:
        return _fenced(world, plan, entry.fenced)
    wish = plan.wishes[entry.wish]
    me, place = wish.session, wish.key
    value, call = world.keys[place].value, world.calls[entry.wish]
    match wish.kind:
        case _ if call.as_of or call.status is Status.DONE:  # a duplicate gets the first reply
            if wish.kind is Kind.WRITE and not entry.crowded:
                world = world.at_key(place, copies=world.keys[place].copies | 1 << me)
        case Kind.CLAIM:
            done = call.term == world.guests[me].epoch
            if done:
                left = 0 if Rule.OWNERS_STAY_NOTED in plan.without else 1 << me
                world = world.at_key(place, owner=me, copies=world.keys[place].copies & left)
            world = world.at_call(entry.wish, as_of=world.applied, value=value if done else NONE)
        case Kind.WRITE | Kind.FLUSH:
            if wish.kind is Kind.FLUSH and world.keys[place].owner != NO_SESSION:
                world = world.at_guest(world.keys[place].owner, lost_keys=True)
            value = entry.wish + 1
            world = becomes_true(
                world.at_key(place, value=value, owner=NO_SESSION), plan, place, value
            )
            keeps = not entry.crowded or Rule.CROWDS_KEEP_NOTHING in plan.without
            copies = 1 << me if wish.kind is Kind.WRITE and not entry.crowded else 0
            world = world.at_key(place, copies=copies)
            world = world.at_call(entry.wish, as_of=world.applied, keep=keeps)
    return _quiet(world, place, entry.wish)


def _quiet(world: World, place: int, write: int) -> World:
    """Make the key quiet after an applied entry, unless it still awaits something else."""
    key = world.keys[place]
    if key.state is KeyState.WRITING and write != NO_SESSION and key.beside >> write & 1:
        if others := key.beside & ~(1 << write):
            return world.at_key(place, beside=others)
        world, _ = turn(world, place, KeyEvent.APPLIED)
    elif key.state is KeyState.RECALLING and key.owner == NO_SESSION:
        world, _ = turn(world, place, KeyEvent.RETURNED)
        for me, guest in enumerate(world.guests):
            rest = tuple(each for each in guest.news if (each.key, each.recalled) != (place, True))
            world = world.at_guest(me, news=rest)
    else:
        return world
    return world.at_key(place, write=NO_SESSION, waits=0, beside=0)


def _returned(world: World, me: int, place: int, back: Return) -> World:
    key = world.keys[place]
    if key.owner == me and world.guests[me].epoch == back.epoch:
        if back.value != NONE:
            world = world.at_key(place, value=back.value)
        if not back.keep:
            world = world.at_key(place, owner=NO_SESSION)
            if world.keys[place].value != key.truth:
                raise Violation(f"{key.truth} is lost: {world.keys[place].value} was written back")
    return answer_return(_quiet(world, place, NO_SESSION), me, place, back)


def _fenced(world: World, plan: Plan, me: int) -> World:
    """End all of a session's ownerships, losing changes that were not written back."""
    world = world.at_guest(me, epoch=world.guests[me].epoch + 1, fencing=False, lost_keys=False)
    for place, key in enumerate(world.keys):
        if key.owner == me:
            world = world.at_key(place, owner=NO_SESSION)
            if key.value != key.truth:
                world = becomes_true(world, plan, place, key.value)
            world = _quiet(world, place, NO_SESSION)
    return world


def elect(world: World, plan: Plan, length: int) -> World:
    """Elect a leader that keeps the first `length` proposed entries and appends its own."""
    past = DeposedLeader(
        world.applied,
        tuple(
            key.value if key.state is KeyState.QUIET and key.owner == NO_SESSION else NONE
            for key in world.keys
        ),
    )
    world = world._replace(log=world.log[:length])
    while world.log:
        world = apply(world, plan)
    return world._replace(
        applied=world.applied + 1,
        term=world.term + 1,
        past=past,
        keys=tuple(
            key._replace(
                state=KeyState.QUIET, write=NO_SESSION, copies=0, awaits=0, waits=0, beside=0
            )
            for key in world.keys
        ),
        guests=tuple(_initial_record(guest, plan) for guest in world.guests),
    )


def _initial_record(guest: SessionRecord, plan: Plan) -> SessionRecord:
    """Return a new leader's initial record of a session."""
    unsure = guest.lost_keys and Rule.ENDED_RIGHTS_ARE_IN_THE_LOG not in plan.without
    return SessionRecord(LeaseStatus.UNKNOWN, guest.epoch, lost_keys=guest.lost_keys, unsure=unsure)
