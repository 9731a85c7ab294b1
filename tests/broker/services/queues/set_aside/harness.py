"""A shard with one queue, for the tests of paused and declined tasks."""

from typing import Any

from msgspec.structs import replace

from broker.services.queues.set_aside.waits import LAST_DELIVERY
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.key_limits import Rate
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS_LOGGED
from broker.wire.set_aside import CODE_VERSION, TaskRule, WaitCause
from tests.broker.services.queues.unique.harness import QUEUE, UniqueShard

OLD, NEW, NEWER = 11, 12, 13
"""Sessions of workers, each of which has its session as its code version."""


class AsideShard(UniqueShard):
    def worker(self, session: int, window: int = 1, version: int | None = None, **how: Any) -> None:
        arguments = {ENDS_TASKS_LOGGED: True, ENDS_REMOVED: True, CODE_VERSION: version or session}
        self.apply(c.Subscribe(*self.head(session), 1, QUEUE, window, arguments=arguments, **how))

    def stop(self, session: int) -> None:
        self.out = [each for each in self.out if each.session != session]
        self.apply(c.SessionDown(session))

    def send(self, count: int = 1, **how: Any) -> list[int]:
        return self.call_many([None] * count, **how)

    def at(self, session: int) -> list[int]:
        return [each.id for each in self.out if each.session == session]

    def take(self, session: int) -> e.Deliver:
        """Remove and return the oldest delivery to a session."""
        delivery = next(each for each in self.out if each.session == session)
        self.out.remove(delivery)
        return delivery

    def ack(self, session: int) -> int:
        id = self.take(session).id
        self.apply(c.Settle(*self.head(session), QUEUE, c.Outcome.ACK, (id,)))
        return id

    def decline_command(self, one: e.Deliver, wait_ms: int, task: str = "new") -> c.Decline:
        cause = int(WaitCause.UNREGISTERED)
        return c.Decline(*self.head(one.session), QUEUE, one.id, one.token, task, cause, wait_ms)

    def decline(self, session: int, wait_ms: int = 0) -> None:
        self.apply(self.decline_command(self.take(session), wait_ms))

    def is_last_delivery(self, id: int) -> bool:
        aside = self.queues.set_aside_in(QUEUE)
        return aside is not None and aside.in_flight.get(id) == LAST_DELIVERY

    def configure(self, **changes: Any) -> None:
        settings = replace(self.queues.settings(QUEUE)[0], **changes)
        self.apply(c.Configure(QUEUE, settings, self.shard.applied))

    def pause(self) -> None:
        self.configure(tasks=(TaskRule("mail"),))

    def resume(self, per_second: int = 0) -> None:
        self.configure(tasks=(TaskRule("mail", Rate(per_second, 1000)),) if per_second else ())

    @property
    def waiting(self) -> dict[str, int]:
        """The number of messages that are set aside, by state."""
        aside = self.queues.set_aside_in(QUEUE)
        return {} if aside is None else {each.state: each.count for each in aside.summaries()}
