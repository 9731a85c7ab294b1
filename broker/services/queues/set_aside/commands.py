"""Applies the commands that set tasks aside."""

from typing import Final

from broker.core.shard.contract import Apply
from broker.services.queues.queue import Queue
from broker.services.queues.set_aside.release import set_aside
from broker.services.queues.set_aside.waits import LAST_DELIVERY, Wait, version_of
from broker.services.queues.state import ShardQueues
from broker.wire import commands as c
from broker.wire.base import Command

LISTS_MAX: Final = 10_000
"""Maximum number of wait lists per queue. A task name usually has up to `DEADLINES + 1`."""
VERSIONS_MAX: Final = 64
"""Maximum number of code versions that can decline one message.

At either limit, the message is delivered once more, and fails if that worker cannot run it.
"""
DEADLINES: Final = 8
"""Deadlines are rounded up to this fraction of the waiting time, so that messages share a list."""


class SetAsideCommands:
    """The part of `QueueMachine` that applies `Decline` and `SetAside`."""

    def __init__(self, state: ShardQueues) -> None:
        self._state = state

    def commands(self) -> dict[type[Command], Apply]:
        return {c.Decline: self._decline, c.SetAside: self._set_aside}

    def _decline(self, command: c.Decline) -> None:
        queue, id = self._state.queues.get(command.queue), command.id
        holder = None if queue is None else queue.holder_of(id, command.token)
        if queue is None or holder is None or holder.session != command.session:
            return
        aside, version = queue.ensure_aside(), version_of(holder)
        before = aside.in_flight.get(id)
        versions = sorted({version, *(() if before is None else before.declined_by)})
        until_ms = _deadline(queue.context.now_ms, command.wait_ms)
        wait = Wait(command.task, command.cause, tuple(versions), until_ms)
        if self._take_back(queue, holder.session, id):
            has_room = wait in aside.lists or len(aside.lists) < LISTS_MAX
            if version and has_room and len(versions) <= VERSIONS_MAX:
                set_aside(queue, aside, id, wait)
            else:
                aside.released[id] = LAST_DELIVERY
        queue.deliver()
        queue.drop_beyond_limits()

    def _set_aside(self, command: c.SetAside) -> None:
        queue = self._state.queues.get(command.queue)
        if queue is None:
            return
        for id in command.ids:
            if command.token:
                holder = queue.holder_of(id, command.token)
                is_ready = holder is not None and self._take_back(queue, holder.session, id)
            else:
                is_ready = queue.is_ready(id) and not queue.ending_of(id)
            if is_ready and queue.aside is not None and queue.aside.withholds(command.task, id):
                set_aside(queue, queue.aside, id, Wait(command.task))
        queue.deliver()
        queue.drop_beyond_limits()

    def _take_back(self, queue: Queue, session: int, id: int) -> bool:
        """Undo a delivery, and return whether the message is now ready to run.

        It is not if it has expired, was revoked, or has joined another call of a unique task.
        """
        queue.settle(session, c.Outcome.RELEASE, (id,))
        self._state.sessions[session].prune_former_consumers()
        return queue.is_ready(id) and not queue.ending_of(id)


def _deadline(now_ms: int, wait_ms: int) -> int:
    if not wait_ms:
        return 0
    step = max(1, wait_ms // DEADLINES)
    return -(-(now_ms + wait_ms) // step) * step
