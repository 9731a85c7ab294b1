"""The result of applying one log entry to a shard."""

from collections.abc import Callable
from dataclasses import dataclass

from broker.wire.commands import AnyCommand, Enqueue, index_of, offset_of
from broker.wire.effects import Effect


@dataclass(slots=True)
class AppliedEntry:
    """An applied log entry and its effects, which only the shard's active leader executes."""

    shard: int
    term: int  #: this node's term when it applied the entry
    index: int
    commands: list[AnyCommand]
    effects: list[Effect]
    in_service: bool  #: this node is the active leader, so clients are waiting for the effects
    read: Callable[[int], Enqueue]  #: returns the `Enqueue` command of a live message

    def message(self, id: int) -> Enqueue:
        """Return the `Enqueue` command of a live message.

        If a consumer is waiting, a message is delivered by the same entry that enqueues it, so the
        already decoded command is reused.
        """
        if index_of(id) != self.index:
            return self.read(id)
        command = self.commands[offset_of(id)]
        assert isinstance(command, Enqueue), (self.shard, id)
        return command
