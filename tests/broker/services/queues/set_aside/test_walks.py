"""Seeded random walks that combine paused and declined tasks with every other queue feature."""

from typing import Any

import pytest

from broker.services.queues.set_aside import release
from broker.services.queues.set_aside.waits import LAST_DELIVERY
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.key_limits import Rate
from broker.wire.set_aside import CODE_VERSION, TASK_LOGGED, TaskRule
from tests.broker.services.queues.unique.harness import QUEUE
from tests.broker.services.queues.unique.walk import WORKER_ARGUMENTS, Walk
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

RULES = [(), (TaskRule("mail"),), (TaskRule("mail"),), (TaskRule("mail", Rate(20, 1000)),)]
OTHER_SESSIONS = {1000: 2, 2000: 3}  #: session -> code version; the walk's own worker has version 1


class AsideWalk(Walk):
    """Every message is a call of "mail", and the walk acts as the leader and as the workers."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.arguments = {**WORKER_ARGUMENTS, CODE_VERSION: 1}
        self.others: set[int] = set()

    def draw_settings(self) -> dict[str, Any]:
        single_active = self.random.random() < 0.1
        rules = self.random.choice(RULES)
        return {**super().draw_settings(), "tasks": rules, "single_active": single_active}

    def draw_call(self, offset: int) -> c.Enqueue:
        command = super().draw_call(offset)
        if self.random.random() < 0.5:
            command.options[TASK_LOGGED] = "mail"
        return command

    def draw_command(self, offset: int) -> Any:
        random, queue, roll = self.random, self.queue, self.random.random()
        if roll < 0.3 and queue.out:
            queue.out.remove(one := random.choice(queue.out))
            if random.random() < 0.3:
                return c.SetAside(QUEUE, "mail", (one.id,), one.token)
            head, wait_ms = queue.head(one.session), random.choice([0, 200])
            return c.Decline(*head, QUEUE, one.id, one.token, "mail", 1, wait_ms)
        if roll < 0.35:
            return c.SetAside(QUEUE, "mail", tuple(sorted(queue.queues.messages(QUEUE))))
        if roll < 0.42:
            session, version = random.choice(list(OTHER_SESSIONS.items()))
            return self.toggle_worker(session, version)
        return super().draw_command(offset)

    def toggle_worker(self, session: int, version: int) -> Any:
        running = next((each for each in self.others if each // 1000 * 1000 == session), None)
        if running is not None:
            self.others.remove(running)
            return c.SessionDown(running)
        self.others.add(session := session + self.queue.shard.applied)
        arguments = {**WORKER_ARGUMENTS, CODE_VERSION: version}
        head, priority = self.queue.head(session), self.random.choice([0, 0, 1])
        return c.Subscribe(*head, 1, QUEUE, 2, priority=priority, arguments=arguments)

    def apply(self, *commands: Any) -> None:
        super().apply(*commands)
        queue = self.queue
        queue.out = [each for each in queue.out if queue.queues.is_current(each)]
        aside = queue.queues.set_aside_in(QUEUE)
        for each in queue.effects if aside is not None else ():
            if isinstance(each, e.Deliver) and queue.queues.is_current(each):
                version = OTHER_SESSIONS.get(each.session // 1000 * 1000, 1)
                assert version not in aside.in_flight.get(each.id, LAST_DELIVERY).declined_by

    def drain(self) -> None:
        self.apply(c.Tick(), *(c.SessionDown(each) for each in sorted(self.others)))
        self.apply(c.Tick(), c.SessionDown(self.session))
        self.session += 1
        head = self.queue.head(self.session)
        self.apply(c.Subscribe(*head, 1, QUEUE, 10, arguments=self.arguments))
        super().drain()


@pytest.mark.parametrize("first_seed", [0, *long_cases(range(20, 1000, 20))])
def test_no_call_is_lost_or_returned_to_version_that_declined_it(first_seed, monkeypatch):
    monkeypatch.setattr(release, "RELEASED_MAX", 2)
    monkeypatch.setattr(release, "BULK_MAX", 2)
    for seed in range(first_seed, first_seed + 20):
        print("seed", seed)
        walk = AsideWalk(seed)
        for _ in range(80):
            walk.step()
        walk.drain()
        walk.apply(c.Tick())
        assert not walk.queue.queues.set_aside_in(QUEUE)
