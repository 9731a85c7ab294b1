"""Tests of pausing tasks on a three-node cluster: validation, the leader's part and upgrades."""

from broker import protocol as p
from broker.core.sessions.notices import SessionNotifier
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.services.queues.service import QueueService
from broker.tasks.model.headers import DJANGO_RUNNER
from broker.wire.set_aside import PAUSED_TASKS, PAUSES_PER_VHOST_MAX, SetAside
from tests.broker.services.queues.fairness.key_cluster import TaskQueue
from tests.broker.three_nodes import hello, service_of


def tasks_in(queue, state):
    queue.three_nodes.run(20)
    return [each["task"] for each in queue.messages(state)]


def paused_names(queue):
    return [each["name"] for each in queue.ask(p.Inspect, PAUSED_TASKS)]


def test_existing_backlog_is_set_aside_for_any_consumer_and_survives_leader_restart():
    queue = TaskQueue()
    for task in ("mail", "mail", "work", "mail"):
        queue.send_task(task)
    assert queue.ask(p.PauseTask, "mail") is None
    queue.three_nodes.run(8)
    queue.ask(p.Consume, 1, "q", 1)
    # The last call is behind a message that stays in flight, so only scanning ahead finds it.
    assert (tasks_in(queue, "checked_out"), tasks_in(queue, "scheduled")) == (
        ["work"],
        ["mail"] * 3,
    )
    nodes = queue.three_nodes
    nodes.start(nodes.leader_of(nodes.engines["n1"]._cluster.topology.queue_named("/", "q").shard))
    nodes.run_until(lambda: all(each.readiness()[0] for each in nodes.engines.values()))
    nodes.send(hello())
    counts = [(each["task"], each["state"], each["count"]) for each in queue.show("q")["set_aside"]]
    assert counts == [("mail", "paused", 3)]
    assert queue.ask(p.PauseTask, "mail", False) is None
    assert (tasks_in(queue, "scheduled"), paused_names(queue)) == ([], [])


def test_pause_applies_to_queue_that_is_declared_later():
    queue = TaskQueue()
    queue.ask(p.DeleteQueue, "q")
    queue.ask(p.PauseTask, "mail")
    queue.ask(p.DeclareQueue, "q")
    queue.ask(p.Consume, 1, "q", 10)
    queue.send_task("mail")
    assert tasks_in(queue, "scheduled") == ["mail"]


def test_django_task_is_paused_by_name_of_its_function():
    queue = TaskQueue()
    queue.ask(p.PauseTask, "shop.mail")
    queue.ask(p.Consume, 1, "q", 10)
    queue.send_task(DJANGO_RUNNER, {"shadow": "shop.mail"})
    queue.send_task(DJANGO_RUNNER, {"shadow": "shop.work"})
    queue.send_task("work", {"shadow": "shop.mail"})
    assert (len(tasks_in(queue, "scheduled")), len(tasks_in(queue, "checked_out"))) == (1, 2)


def test_withheld_delivery_is_not_resent_after_resume_until_it_is_taken_back(monkeypatch):
    queue, delayed, sent = TaskQueue(), [], []
    submit, notify = Shard.submit, SessionNotifier.notify

    def delay_set_aside(shard, command):
        is_delayed = isinstance(command, SetAside)
        delayed.append((shard, command)) if is_delayed else submit(shard, command)

    def record_delivery(notifier, session, answer):
        sent.extend([answer] * isinstance(answer, p.MessageDelivery))
        notify(notifier, session, answer)

    monkeypatch.setattr(Shard, "submit", delay_set_aside)
    monkeypatch.setattr(SessionNotifier, "notify", record_delivery)
    queue.send_task("mail")
    queue.ask(p.PauseTask, "mail")
    queue.three_nodes.run(8)
    queue.ask(p.Consume, 1, "q", 1)
    ((shard, command),) = delayed
    queue.ask(p.PauseTask, "mail", False)
    queue.three_nodes.run(8)
    queue.ask(p.AttachSession, shard.number, (), (1,))
    submit(shard, command)
    assert tasks_in(queue, "checked_out") == ["mail"]
    assert [each.token > command.token for each in sent] == [True]
    assert not any(
        service_of(each, QueueService)._paused_tasks.withheld
        for each in queue.three_nodes.engines.values()
    )


def test_invalid_pauses_are_rejected():
    queue = TaskQueue()
    for arguments, code, words in [
        (("",), Code.INVALID_ARGUMENT, "must not be empty"),
        (("x" * 256,), Code.INVALID_ARGUMENT, "name_bytes_max"),
        (("mail", True, "1/s"), Code.INVALID_ARGUMENT, "only to resuming"),
        (("mail", False, "fast"), Code.INVALID_ARGUMENT, "such as 50/s"),
        (("mail", False), Code.NOT_FOUND, "is not paused"),
    ]:
        rejection = queue.ask(p.PauseTask, *arguments)
        assert rejection[0] == code and words in rejection[1]


def test_record_of_gradual_resume_makes_room_at_limit():
    queue = TaskQueue()
    for number in range(PAUSES_PER_VHOST_MAX):
        assert queue.ask(p.PauseTask, str(number)) is None
    assert queue.ask(p.PauseTask, "more")[0] == Code.RESOURCE_EXHAUSTED
    assert queue.ask(p.PauseTask, "7") is None
    assert queue.ask(p.PauseTask, "7", False, "10/s") is None
    assert queue.ask(p.PauseTask, "more") is None
    assert {"7", "8", "more"} & set(paused_names(queue)) == {"8", "more"}
