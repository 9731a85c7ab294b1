"""A shard with one queue, for the tests of unique tasks."""

from itertools import count
from typing import Any

from broker.services.queues.machine import QueueMachine
from broker.services.queues.state_view import QueueStateView
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.base import UpgradeFinalize
from broker.wire.commands import Outcome, command_id
from broker.wire.features import NEWEST
from broker.wire.queues import AWAITED, Ending
from broker.wire.settings import QueueSettings
from broker.wire.unique import UNIQUE_LOGGED, CallKind
from tests.broker.services.queues.machines import machine

QUEUE, PUBLISHER, WORKER = 1, 7, 8


def merged_into(id: int) -> tuple[int, str]:
    return Ending.MERGED, str(id)


class UniqueShard:
    """Applies each entry both to a shard and to a twin restored from its checkpoint.

    The task ID and the task key of a call are its message ID.
    """

    def __init__(self, level: int = NEWEST, **settings: Any) -> None:
        self.shard, self.now_ms, self._seqs = machine(), 1000, count(1)
        self.out: list[e.Deliver] = []
        self.effects: list[Any] = []  #: of the latest entry
        self.apply(
            UpgradeFinalize(int(level)),
            c.EndsBegin(),
            c.QueueCreate(QUEUE, 0, None, QueueSettings(**settings)),
        )

    @property
    def queues(self) -> QueueStateView:
        return self.shard[QueueMachine].view

    @property
    def running(self) -> list[int]:
        return [each.id for each in self.out]

    def head(self, session: int = WORKER) -> tuple[int, int, int]:
        seq = next(self._seqs)
        return session, seq, seq

    def apply(self, *commands: Any) -> None:
        index, twin = self.shard.applied + 1, machine()
        twin.restore(self.shard.snapshot())
        self.effects = self.shard.apply(index, self.now_ms, list(commands))
        assert twin.apply(index, self.now_ms, list(commands)) == self.effects
        assert twin.snapshot() == self.shard.snapshot()
        self.shard.check()
        self.out += [each for each in self.effects if isinstance(each, e.Deliver)]

    def next_id(self, offset: int = 0) -> int:
        return command_id(self.shard.applied + 1, offset)

    def enqueue(
        self,
        id: int,
        hash: int | None,
        *,
        priority: int = 0,
        kind: CallKind = CallKind.NEW,
        debounce: tuple[int, int] = (0, 0),
        called_ms: int = 0,
        joins_when_due: bool = False,
        size: int = 0,
        is_awaited: bool = False,
        **options: Any,
    ) -> c.Enqueue:
        """Return the command for a call, or for an ordinary task if `hash` is None."""
        options["key"] = id | (AWAITED if is_awaited else 0)
        if hash is not None:
            options[UNIQUE_LOGGED] = [
                hash,
                str(id),
                int(kind),
                *debounce,
                called_ms,
                joins_when_due,
            ]
        return c.Enqueue(*self.head(PUBLISHER), (QUEUE,), "", "", priority, options, bytes(size))

    def call_many(self, hashes: list[Any], **how: Any) -> list[int]:
        ids = [self.next_id(offset) for offset in range(len(hashes))]
        self.apply(*(self.enqueue(id, hash, **how) for id, hash in zip(ids, hashes, strict=True)))
        return ids

    def call(self, hash: int | None = 1, **how: Any) -> int:
        return self.call_many([hash], **how)[0]

    def subscribe(self, window: int, session: int = WORKER, arguments: Any = None) -> None:
        self.apply(c.Subscribe(*self.head(session), 1, QUEUE, window, arguments=arguments))

    def settle(self, outcome: Outcome = Outcome.ACK) -> int:
        """Settle the oldest delivery and return its message ID."""
        delivery = self.out.pop(0)
        self.apply(c.Settle(*self.head(delivery.session), QUEUE, outcome, (delivery.id,)))
        return delivery.id

    def wait(self, ms: int) -> None:
        self.now_ms += ms
        self.apply(c.Tick())

    def fate(self, id: int) -> tuple[int, str] | None:
        """Return (`Ending`, detail) of a call that is pending finalization, or None."""
        pending = self.queues.pending_finalizations.get(("", ""))
        return None if pending is None else pending.ending_of(id)
