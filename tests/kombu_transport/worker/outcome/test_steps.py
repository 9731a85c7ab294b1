"""Tests that generated workflows are queued once and whole, wherever their sender is interrupted.

Celery's tracer runs in this process and publishes to a real node. Nothing consumes the messages.
"""

import json
import random
import time
import uuid
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count

import pytest
from amqp.exceptions import PreconditionFailed
from celery import Celery, chain, chord, current_app, group, signals
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.exceptions import TimeLimitExceeded
from kombu.utils.json import dumps

from broker.client import Client
from broker.wire.task_ends import EndState
from kombu_transport.message import QUEUE_PROPERTY, RUN_PROPERTY
from kombu_transport.patching import install
from kombu_transport.publishing.steps import Steps
from kombu_transport.publishing.task_call import TaskCall
from kombu_transport.transport_patches import TRANSPORT_PATCHES
from kombu_transport.worker.canvas.follow_ups import send_successors
from kombu_transport.worker.outcome import claims
from kombu_transport.worker.outcome.late_runs import guard_tracers
from kombu_transport.worker.patches import WORKER_PATCHES
from kombu_transport.worker.step_keys import CALL_PROPERTY, REDRIVEN_PROPERTY, detect_redrive
from tests.support.cluster import eventually

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:task_allow_error_cb")]


class Crash(BaseException):
    pass


class Sender:
    """A task whose runs end as the test says, and the queue that they send to."""

    def __init__(self, url, client):
        self.client, self.queue = client, uuid.uuid4().hex
        self.app = app = Celery(broker=url, backend=url, set_as_current=False)
        app.conf.task_default_queue = self.queue

        @app.task(name="sender", bind=True, shared=False, lazy=False)
        def run(task):
            return self._end(task)

        self.task = run
        install((*TRANSPORT_PATCHES, *WORKER_PATCHES), app=app)
        self.task.__trace__ = build_tracer("sender", self.task, app=app)
        guard_tracers(app)
        client.declare_queue(self.queue)

    def request(self, message=1, properties=None, **links):
        properties = {QUEUE_PROPERTY: "q", RUN_PROPERTY: (1, message), **(properties or {})}
        route = {"exchange": "", "routing_key": self.queue}
        own = {"id": self.queue, "properties": properties, "delivery_info": route}
        return {"task": "sender", "fencing_token": 1, **own, **json.loads(dumps(links))}

    def run(self, end=lambda task: 1, *, crash_at=None, **message):
        """Run the task, which may die before its publish number `crash_at`."""
        self._end, numbers = end, count()

        def send_or_crash(*args, send=TaskCall.send, **options):
            if next(numbers) == crash_at:
                raise Crash
            (pending := send(*args, **options)).wait()
            return pending

        with pytest.MonkeyPatch.context() as patch, suppress(Crash):
            if crash_at is not None:  # Celery's signals precede the first publish of a group
                patch.setattr(TaskCall, "send", send_or_crash)
            self.task.__trace__(self.queue, (), {}, self.request(**message))

    @contextmanager
    def without_step_ids(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Steps, "next_step", lambda *_: random.getrandbits(63))
            yield

    def take(self):
        """Return the messages that were queued since last time."""
        with self.app.pool.acquire() as connection:
            get = partial(connection.default_channel.basic_get, self.queue, no_ack=True)
            return list(iter(get, None))

    def names(self):
        return sorted(each.headers["task"] for each in self.take())

    def step(self, name):
        return self.app.signature(name)


@pytest.fixture
def sender(single):
    with Client(single.url) as client:
        sender = Sender(single.url, client)
        before = current_app._get_current_object()
        with sender.app:
            sender.app.set_current()  # as in a worker, for signatures that are read from JSON
            yield sender
        before.set_current()


def generate(app, seed, generators=0.3):
    """Return a workflow, and the names of the tasks with which it starts."""
    rng, numbers = random.Random(seed), count()

    def task():
        return app.signature(name := f"t{next(numbers)}"), [name]

    def node(depth, kinds=("task", "chain", "group", "chord")):
        if (kind := rng.choice(kinds) if depth else "task") == "task":
            return task()
        parts, firsts = zip(*(node(depth - 1) for _ in range(rng.randint(2, 3))), strict=True)
        if kind == "chain":
            return chain(*parts, task()[0], app=app), firsts[0]
        members = (each for each in parts) if rng.random() < generators else list(parts)
        whole = group(members, app=app) if kind == "group" else chord(members, task()[0], app=app)
        return whole, [name for names in firsts for name in names]

    workflow, firsts = node(3, ("chain", "group", "chord"))
    return workflow, sorted(firsts)


def fail(task):
    raise ValueError


def ways_to_send(app, seed):
    workflow, extra = generate(app, seed)[0], app.signature("extra")
    yield "successor", {"chain": [workflow]}, []
    yield "callbacks", {"callbacks": [workflow, extra]}, ["extra"]
    yield "errback", {"errbacks": [extra, extra], "end": fail}, None
    yield "replacement", {"end": lambda task: task.replace(generate(app, seed)[0])}, []


def places(messages):
    """Return each message's task and group ID, and those of the workflow that follows it."""

    def ids(value):
        if isinstance(value, dict):
            own = [value.get("task_id"), value.get("group_id")]
            return [*filter(None, own), *ids(list(value.values()))]
        return [id for each in value for id in ids(each)] if isinstance(value, list) else []

    return sorted((e.headers["id"], e.headers["group"] or "", ids(e.decode()[2])) for e in messages)


@pytest.mark.parametrize("seed", range(12))
def test_interrupted_send_is_completed_with_the_same_ids(sender, seed):
    firsts, messages = generate(sender.app, seed)[1], count(1)
    for way, how, extras in ways_to_send(sender.app, seed):
        expected = ["extra", "extra"] if extras is None else sorted(firsts + extras)
        how["message"] = next(messages)
        sender.run(**how, crash_at=seed % len(expected))
        sender.run(**how)
        sent = sender.take()
        assert sorted(each.headers["task"] for each in sent) == expected, way
        sender.run(**how)
        assert sender.names() == [], way
        with sender.without_step_ids():
            sender.run(**how)
        assert places(sender.take()) == places(sent), way


@pytest.mark.parametrize("seed", range(12))
def test_finalizer_sends_what_the_run_has_not(sender, seed):
    workflow, firsts = generate(sender.app, seed)
    links = {"callbacks": [workflow, sender.step("a")], "chain": [sender.step("b"), workflow]}
    sender.run(**links, crash_at=seed % (2 * len(firsts) + 1))
    send_successors(sender.app, Context(sender.request(**links)), 1)
    assert sender.names() == sorted(["a", *firsts, *firsts])


def replace_and_complete(sender, replacement, crash_at):
    links = {"errbacks": [sender.step("undo")], "chain": [sender.step("next")]}
    sender.run(lambda task: task.replace(replacement), **links, crash_at=crash_at)
    claim = claims.decide(sender.client, Context(sender.request(**links)), None)
    assert claim.outcome is EndState.IGNORED
    with Steps(claim.steps):
        sender.app.signature(claims.claimed_value(sender.app, claim.value)).delay()
    return sender.names()


@pytest.mark.parametrize("seed", range(12))
def test_finalizer_completes_a_claimed_replacement(sender, seed):
    replacement, firsts = generate(sender.app, seed, generators=0)
    assert replace_and_complete(sender, replacement, len(firsts) - 1) == firsts


@pytest.mark.parametrize(("is_nested", "expected"), [(False, "ab"), (True, "aab")])
def test_claimed_replacement_is_sent_whole_if_it_generates_workflows(sender, is_nested, expected):
    parts = (
        sender.step(name) | sender.step("z") if is_nested else sender.step(name) for name in "ab"
    )
    assert replace_and_complete(sender, group(parts, app=sender.app), 1) == [*expected]


def retry(task):
    raise task.retry(countdown=0)


def replace(name):
    return lambda task: task.replace(task.app.signature(name))


@pytest.mark.parametrize("rerun", [retry, replace("other")])
def test_successor_is_queued_once_although_the_rerun_continues_the_call(sender, rerun):
    links = {"chain": [sender.step("next").set(task_id="next")]}
    sender.run(**links)
    sender.run(rerun, **links)
    first, continuation = sender.take()
    assert first.headers["task"] == "next"
    sender.run(**links, message=2, properties=continuation.properties)
    assert sender.names() == []


def test_replacement_sends_the_same_successors_as_its_original(sender):
    first = sender.step("sender").set(task_id=sender.queue, link=[*map(sender.step, "ab")])
    chain(first, sender.step("c"), sender.step("d"), app=sender.app).delay()
    (original,) = sender.take()
    sender.run(replace("other"), **original.decode()[2])
    (replacement,) = sender.take()
    sender.run(**original.decode()[2], crash_at=1)
    sender.run(**replacement.decode()[2], message=2, properties=replacement.properties)
    sender.run(**original.decode()[2])
    assert sender.names() == ["a", "b", "c"]


@pytest.mark.parametrize(
    "again",
    [
        {"message": 2},
        {"properties": {REDRIVEN_PROPERTY: 1}},
        {"message": 2, "x-death": [{}]},
        {"message": 2, "id": "an operator's retry"},
        {
            "message": 2,
            "delivery_info": {"exchange": "broadcast"},
            "properties": {QUEUE_PROPERTY: "r"},
        },
    ],
    ids=["same ID", "parked", "dead letter", "new ID", "other queue"],
)
def test_deliberate_resend_is_a_new_call(sender, again):
    links = {"callbacks": [sender.step("next")]}
    sender.run(retry, **links)
    inherited = {CALL_PROPERTY: sender.take()[0].properties[CALL_PROPERTY]}
    sender.run(**links)
    if again != {"message": 2}:
        again = {**again, "properties": {**inherited, **again.get("properties", {})}}
    sender.run(**links, **again)
    assert sender.names() == ["next", "next"]


def test_different_replacement_is_sent_whole_and_a_loop_continues(sender):
    def fan_out(*names):
        parts = [sender.step(name) for name in names]
        return lambda task: task.replace(chord(parts, sender.step("body"), app=sender.app))

    sender.run(fan_out("a", "b"), crash_at=1)
    sender.run(fan_out("a", "c"))
    assert sender.names() == ["a", "a", "c"]
    properties = {}
    for message in range(2, 5):
        sender.run(replace("sender"), message=message, properties=properties)
        (properties,) = [each.properties for each in sender.take()]


@pytest.mark.parametrize("length", [1, 3])
def test_steps_that_share_the_id_of_a_replaced_task_all_run(sender, length):
    def steps(count):
        return [sender.task.si().set(task_id=sender.queue) for _ in range(count)]

    sender.run(lambda task: task.replace(chain(*steps(length), app=task.app)), chain=steps(3))
    continues = []
    while sent := sender.take():
        (message,) = sent
        continues.append(CALL_PROPERTY in message.properties)
        sender.run(**message.decode()[2], message=1 + len(continues), properties=message.properties)
    assert continues == [*[False] * (length - 1), True, False, False, False]


def test_stamped_replacement_is_completed(sender):
    def fan_out(task):
        parts = group(map(sender.step, "abc"), app=sender.app)
        parts.stamp(trace=uuid.uuid4().hex)
        return task.replace(parts)

    sender.run(fan_out, crash_at=2)
    sender.run(fan_out)
    assert sender.names() == ["a", "b", "c"]


def test_step_outlasts_the_window_that_its_worker_asks_for(sender, monkeypatch):
    """With the real window of ten minutes, this is an hour without workers."""
    monkeypatch.setattr("kombu_transport.publishing.task_call.STEP_WINDOW_MS", 50)
    sender.run(callbacks=[sender.step("next")])
    assert sender.names() == ["next"]
    time.sleep(0.3)
    sender.run(callbacks=[sender.step("next")])
    assert sender.names() == []


def test_run_that_retries_and_returns_has_its_own_successors(sender):
    links = {"callbacks": [sender.step("next")]}
    sender.run(lambda task: bool(task.retry(countdown=0, throw=False)), **links)
    continuation, _ = sender.take()
    sender.run(**links, message=2, properties=continuation.properties)
    assert sender.names() == ["next"]


@pytest.mark.parametrize(
    ("signal", "links", "end"),
    [(signals.task_success, "callbacks", lambda task: 1), (signals.task_failure, "errbacks", fail)],
)
@pytest.mark.parametrize("is_guarded", [False, True])
def test_retry_from_a_handler_is_a_new_call(sender, signal, links, end, is_guarded):
    def retry_once(**_):
        signal.disconnect(retry_once)
        sender.task.retry(countdown=0, throw=False)

    signal.connect(retry_once)
    others = {key: [sender.step("other")] for key in ("callbacks", "errbacks") if is_guarded}
    links = {**others, links: [sender.step("next")]}
    sender.run(end, **links)
    first, continuation = sender.take()
    sender.run(end, **links, message=2, properties=continuation.properties)
    assert [first.headers["task"], *sender.names()] == ["next", "next"]


def test_successor_is_not_taken_for_a_task_that_its_class_has_sent(sender):
    extras = ["audit"]

    class Audited(sender.app.Task):
        def apply_async(self, *args, **options):
            while extras:
                self.app.send_task(extras.pop())
            return super().apply_async(*args, **options)

    sender.app.task(name="ship", base=Audited, shared=False, lazy=False)(fail)
    sender.run(callbacks=[sender.step("ship")], crash_at=1)
    sender.run(callbacks=[sender.step("ship")])
    audit, ship = (each.headers for each in sender.take())
    assert (audit["task"], ship["task"]) == ("audit", "ship")
    assert audit["id"] != ship["id"]


@pytest.mark.parametrize("shape", ["group", "chord", "chunks"])
def test_workflow_rejects_one_deduplication_id_for_all_its_tasks(sender, shape):
    parts = group(map(sender.step, "ab"), app=sender.app)
    shapes = {
        "group": parts,
        "chord": parts | sender.step("body"),
        "chunks": sender.task.chunks([(), ()], 1),
    }
    with pytest.raises(PreconditionFailed, match="give each task its own ID"):
        shapes[shape].apply_async(headers={"x-deduplication-id": "order"})
    assert sender.names() == []


def test_task_that_resends_itself_is_not_its_own_duplicate(sender):
    headers = {"x-deduplication-id": "order"}
    sender.task.apply_async(headers=headers)
    sender.run(lambda task: task.signature_from_request().delay().id, headers=headers)
    assert [each.delivery.message.ending for each in sender.take()] == [0, 0]


def test_time_limit_that_requeues_a_run_keeps_the_outcome_of_its_retry(sender):
    sender.task.acks_late, backend = True, sender.app.backend
    sender.task.acks_on_timeout = sender.task.acks_on_failure_or_timeout = False
    killed = Context(sender.request())
    backend.mark_as_failure(killed.id, TimeLimitExceeded(1), request=killed)
    assert repr(backend.get_result(killed.id)) == "TimeLimitExceeded(1)"
    sender.run(fail, message=2, retries=1)
    backend.mark_as_failure(killed.id, TimeLimitExceeded(1), request=Context(sender.request()))
    assert repr(backend.get_task_meta(killed.id, cache=False)["result"]) == "ValueError()"


def test_applications_own_calls_repeat_with_it(sender):
    def send_own(*_, sender=None, **__):
        if sender != "own":
            app.send_task("own")

    app = sender.app

    @app.task(name="direct", shared=False)
    def direct(request, error, traceback):
        send_own()

    for signal in (signals.task_postrun, signals.after_task_publish):
        signal.connect(send_own)
    try:
        for _ in range(2):
            sender.run(lambda task: send_own(), callbacks=[sender.step("next")])
    finally:
        for signal in (signals.task_postrun, signals.after_task_publish):
            signal.disconnect(send_own)
    assert sender.names() == ["next", *["own"] * 6]
    for _ in range(2):
        sender.run(fail, message=2, errbacks=[sender.step("direct")])
    assert sender.names() == ["own"] * 2


def test_error_in_a_generator_fails_the_task_instead_of_shortening_its_replacement(sender):
    def parts():
        yield from (sender.step(name) for name in "abc")
        raise ValueError("query failed")

    sender.run(lambda task: task.replace(group(parts(), app=sender.app)))
    assert repr(sender.app.AsyncResult(sender.queue).result) == "ValueError('query failed')"
    assert sender.names() == []


def test_rerun_leaves_its_chord_as_it_is_but_a_new_call_restarts_it(sender):
    workflow = chord([sender.step(name) for name in "ab"], sender.step("body"), app=sender.app)
    key = sender.app.backend.get_key_for_chord(workflow.freeze().parent.id)
    sender.run(chain=[workflow])
    with Client(sender.app.conf.broker_url) as crashed:
        assert [crashed.results.chord_part(key, name, b"").claimed for name in "ab"][-1]
    sender.run(chain=[workflow])
    assert sender.names() == ["a", "b"]
    results = sender.client.results
    eventually(lambda: results.chord_part(key, "b", b"").claimed, 30, "the claim")
    results.chord_end(key)
    sender.run(chain=[workflow])
    assert results.chord_progress(key).ended
    sender.run(chain=[workflow], message=2)
    assert (sender.names(), results.chord_progress(key)[:2]) == (["a", "b"], (0, 2))


@pytest.mark.parametrize(("failure", "count"), [("session ended", 1), ("client closed", 2)])
def test_failed_redrive_check_repeats_steps_only_if_the_delivery_may_be_the_last(
    sender, failure, count
):
    """A worker that was cut off starts a delivery that another worker has run in the meantime."""
    sender.task.delay()
    with sender.app.connection_for_read() as connection:
        stale = connection.default_channel.basic_get(sender.queue)
        if failure == "session ended":
            sender.client.end_session(stale.client.session)
            eventually(lambda: stale.client.error, 10, "the session to end")
        else:
            stale.client.close()
        may_start = detect_redrive(stale)
    marks = {name: value for name, value in stale.properties.items() if name == REDRIVEN_PROPERTY}
    assert may_start == (failure != "session ended")
    for properties in [{}, marks] if may_start else [{}]:
        sender.run(properties=properties, callbacks=[sender.step("next")])
    assert sender.names().count("next") == count
