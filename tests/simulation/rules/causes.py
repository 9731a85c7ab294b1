"""Classifies the commands of an entry by the effect they may have on each message."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from broker.wire.commands import (
    AnyCommand,
    Configure,
    Enqueue,
    Move,
    Outcome,
    Purge,
    QueueDrop,
    Remove,
    Revoke,
    SessionDown,
    Settle,
    Transferred,
    Wake,
    command_id,
)
from tests.simulation.rules.message_states import Place

_RETURNS = (Outcome.REQUEUE, Outcome.RELEASE)


@dataclass
class Causes:
    """Operations requested in one entry, whether or not the session was allowed to perform them."""

    enqueued: dict[int, Enqueue] = field(default_factory=dict)  #: by message ID
    settled: dict[Place, list[tuple[int, int]]] = field(default_factory=dict)
    """(session, outcome) of each settlement."""
    begun: set[tuple[Place, int]] = field(default_factory=set)
    """Messages whose task starts, each with its session, provided that the session is alive."""
    removed: set[Place] = field(default_factory=set)
    woken: set[Place] = field(default_factory=set)
    moved: set[Place] = field(default_factory=set)
    revoked: dict[int, int] = field(default_factory=dict)  #: task key -> command ID
    purged: set[int] = field(default_factory=set)
    dropped: set[int] = field(default_factory=set)
    done: set[int] = field(default_factory=set)  #: completed transfers
    unroutable: set[int] = field(default_factory=set)
    ended: set[int] = field(default_factory=set)  #: sessions that ended
    configured: set[int] = field(default_factory=set)

    def acked_by(self, place: Place, session: int) -> bool:
        settled = self.settled.get(place, ())
        return (session, Outcome.ACK) in settled or (session, Outcome.ENDED) in settled

    def dropped_by(self, place: Place, session: int) -> bool:
        return (session, Outcome.DROP) in self.settled.get(place, ())

    def returned_by(self, place: Place, session: int) -> bool:
        """Return whether the session requeued or released the message, or has ended."""
        if session in self.ended:
            return True
        return any(
            by == session and outcome in _RETURNS for by, outcome in self.settled.get(place, ())
        )


def causes_of(index: int, commands: Sequence[AnyCommand]) -> Causes:
    """Classify all commands of an entry."""
    found = Causes()
    for offset, command in enumerate(commands):
        match command:
            case Enqueue():
                found.enqueued[command_id(index, offset)] = command
            case Settle(queue=queue):
                for id in command.ids:
                    by = (command.session, command.outcome)
                    found.settled.setdefault((queue, id), []).append(by)
                    if command.outcome == Outcome.BEGUN and command.session not in found.ended:
                        found.begun.add(((queue, id), command.session))
            case Remove(queue=queue):
                found.removed.update((queue, id) for id in command.ids)
            case Wake(queue=queue) if command.session > 0:
                found.woken.update((queue, id) for id in command.ids)
            case Move(queue=queue):
                found.moved.update((queue, id) for id in command.ids)
            case Revoke():
                found.revoked.update(dict.fromkeys(command.keys, command_id(index, offset)))
            case Purge(queue=queue):
                found.purged.add(queue)
            case QueueDrop(queue=queue):
                found.dropped.add(queue)
            case Transferred():
                found.done.update(command.done)
                found.unroutable.update(command.unroutable)
            case Configure(queue=queue):
                found.configured.add(queue)
            case SessionDown(session=session):
                found.ended.add(session)
            case _:
                pass
    return found
