"""Invariants that must hold in every state."""

from broker.wire.cache import READABLE, Copy
from tests.broker.services.cache.coherence.plan import Kind, Plan
from tests.broker.services.cache.coherence.session import OWN
from tests.broker.services.cache.coherence.world import NO_SESSION, Status, Violation, World

UNDER_WAY = (Copy.READING, Copy.WRITING, Copy.OWNING, Copy.RETURNING)


def check(world: World, plan: Plan) -> None:
    """Raise `Violation` if a readable copy is stale or conflicts with an owner or a write."""
    for place, key in enumerate(world.keys):
        readers = [
            (me, session.held[place])
            for me, session in enumerate(world.sessions)
            if session.live and session.held[place].state in READABLE
        ]
        for me, held in readers:
            if held.value != key.truth:
                raise Violation(f"session {me} can read {held.value} instead of {key.truth}")
            if held.state in OWN and (len(readers) > 1 or key.owner != me):
                raise Violation(f"session {me} owns a key, but not exclusively")
        if readers and any(_changes(world, plan, entry.wish, place) for entry in world.log):
            raise Violation(f"a write is in the log while {[me for me, _ in readers]} can read")


def _changes(world: World, plan: Plan, wish: int, key: int) -> bool:
    """Return whether `wish` is a write of `key` that has not been applied before."""
    if wish == NO_SESSION or plan.wishes[wish].key != key or plan.wishes[wish].kind is Kind.CLAIM:
        return False
    return not world.calls[wish].as_of and world.calls[wish].status is not Status.DONE


def is_quiet(world: World) -> bool:
    """Return whether no operation is in progress."""
    return (
        not world.log
        and not any(key.state for key in world.keys)
        and not any(
            call.status not in (Status.NEW, Status.DONE)
            and not (call.status is Status.LEFT and call.as_of)
            for call in world.calls
        )
        and not any(
            held.returns or held.state in UNDER_WAY
            for session in world.sessions
            for held in session.held
        )
    )
