"""Tests what a group leaves behind if one of its members cannot be sent."""

import tempfile
import tracemalloc
from contextlib import ExitStack
from uuid import uuid4

import pytest
from celery import Celery, chain, chord, group, signals
from celery.exceptions import ChordError
from kombu.exceptions import EncodeError, OperationalError

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.actions.tasks.list_workflows import ListWorkflows
from broker.client import Client
from broker.protocol import EndSession
from kombu_transport.publishing import held_messages
from tests.support.celery_app import add, hold, record
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed, python_path

HUGE = "x" * (17 << 20)


@pytest.fixture
def app(single):
    url = f"{single.url.rstrip('/')}/{uuid4().hex}"
    with Celery(broker=url, backend=url, set_as_current=False) as app:

        @app.task(name="one", shared=False)
        def one(value=None): ...

        yield app
        app.pool.force_close_all()


@pytest.fixture
def client(app):
    with Client(app.conf.broker_url) as client:
        yield client


def queued(client):
    return client.declare_queue("celery", passive=True).messages


def valid(app, count):
    return [app.signature("one", (number,)) for number in range(count)]


def lazily(members):
    yield from members


INVALID = {
    "large": (lambda one: one.s(HUGE), OperationalError),
    "large header": (lambda one: one.s().set(headers={"a": "x" * (1 << 20)}), OperationalError),
    "unserializable": (lambda one: one.s(object()), EncodeError),
    "wrong arguments": (lambda one: one.s(1, 2), TypeError),
    "invalid queue": (lambda one: one.s().set(queue="q" * 1000), Exception),
}
SHAPES = {
    "group": lambda app, bad: group([*valid(app, 5), bad, *valid(app, 2)]),
    "chord": lambda app, bad: chord([*valid(app, 5), bad], app.signature("one")),
    "nested group": lambda app, bad: group([*valid(app, 5), group(lazily([*valid(app, 5), bad]))]),
    "chains": lambda app, bad: group([chain(valid(app, 2)), chain(bad, *valid(app, 1))]),
    "chords": lambda app, bad: group(
        [chord(valid(app, 2), app.signature("one")), chord([bad] * 2, app.signature("one"))]
    ),
}


@pytest.mark.parametrize(
    ("shape", "kind"),
    [*(("group", each) for each in INVALID), *((each, "large") for each in [*SHAPES][1:])],
)
def test_list_with_an_invalid_member_sends_nothing(app, client, shape, kind):
    build, error = INVALID[kind]
    with pytest.raises(error):
        SHAPES[shape](app, build(app.tasks["one"])).delay()
    assert queued(client) == 0
    assert not ListWorkflows().act(client).workflows
    group(valid(app, 3)).delay()
    assert queued(client) == 3


@pytest.mark.parametrize("collection", [list, lazily])
def test_polled_chord_with_an_invalid_member_sends_no_unlock(app, client, tmp_path, collection):
    app.conf.result_backend = f"file://{tmp_path}"
    app.backend_cls = None
    with pytest.raises(EncodeError):
        chord(collection([*valid(app, 5), app.signature("one", (object(),))]))(app.signature("one"))
    assert queued(client) == 0
    chord(collection(valid(app, 5)))(app.signature("one"))
    assert queued(client) == 6


@pytest.mark.parametrize("kind", ["large", "unserializable", "wrong arguments"])
def test_generator_with_an_invalid_member_reports_the_sent_ones(app, client, kind):
    build, error = INVALID[kind]
    with pytest.raises(error, match="5 of the group's tasks had already been sent"):
        group(lazily([*valid(app, 5), build(app.tasks["one"]), *valid(app, 2)])).delay()
    assert queued(client) == 5


def test_generators_own_error_keeps_its_type_and_reports_the_sent_members(app, client):
    def members():
        yield from valid(app, 10)
        raise FileNotFoundError("rows.csv")

    with pytest.raises(FileNotFoundError) as caught:
        group(members()).delay()
    assert caught.value.args == ("rows.csv",) and queued(client) > 0
    assert caught.value.__notes__ == [
        f"{queued(client)} of the group's tasks had already been sent"
    ]


def test_generator_is_sent_while_it_runs(app, client):
    def members():  # Celery reads up to two members ahead
        yield from valid(app, 2)
        eventually(lambda: queued(client) == 1, 20, "the first member")
        yield from valid(app, 8)
        eventually(lambda: queued(client) == 8, 20, "the other members")

    group(members()).delay()


def test_tasks_of_signal_handlers_and_generators_are_not_members(app, client):
    def handler(**_):
        app.send_task("other")

    def members():
        yield from valid(app, 4)
        app.send_task("other")

    signals.before_task_publish.connect(handler, sender="one")
    try:
        with pytest.raises(EncodeError):
            group([*valid(app, 1), group(members()), app.signature("one", (object(),))]).delay()
    finally:
        signals.before_task_publish.disconnect(handler, sender="one")
    assert queued(client) == 7


@pytest.mark.parametrize("has_disk", [True, False])
def test_large_list_waits_in_a_file(app, client, monkeypatch, has_disk):
    monkeypatch.setattr(held_messages, "MEMORY_BYTES_MAX", 1 << 20)
    if not has_disk:
        monkeypatch.setattr(tempfile, "tempdir", "/nonexistent")
    shared, sizes = "x" * 200_000, []

    def measure(**_):
        sizes.append(tracemalloc.get_traced_memory()[0])

    signals.after_task_publish.connect(measure)
    tracemalloc.start()
    try:
        group([app.signature("one", ([n, shared],)) for n in range(50)]).delay()
    finally:
        tracemalloc.stop()
        signals.after_task_publish.disconnect(measure)
    assert (sizes[-1] - sizes[0] < 3 << 20) == has_disk
    with (
        app.connection_for_read() as connection,
        connection.SimpleQueue(app.amqp.queues["celery"]) as queue,
    ):
        arguments = [queue.get(timeout=20).payload[0] for _ in range(50)]
    assert arguments == [[[n, shared]] for n in range(50)]


@pytest.mark.parametrize("position", [2, 4], ids=["while encoding", "before sending"])
def test_list_is_queued_once_if_its_session_ends(app, client, position):
    with app.producer_or_acquire() as producer:
        broker = producer.channel.connection.broker

    def end_session(body, **_):
        if body[0] == (position,):
            client.call(lambda seq: EndSession(seq, broker.session), None)
            eventually(lambda: not broker.is_open, 20, "the end of the session")

    signals.after_task_publish.connect(end_session)
    try:
        group(valid(app, 5)).delay()
    finally:
        signals.after_task_publish.disconnect(end_session)
    assert not broker.is_open and queued(client) == 5


# --- with a worker ------------------------------------------------------------------------


@pytest.fixture(scope="module", params=["raftmq", "redis"])
def served(request, single, tmp_path_factory):
    """An application with a worker for `tests.support.celery_app`."""
    if request.param == "redis" and not redis_is_installed():
        pytest.skip("needs Redis")
    folder = tmp_path_factory.mktemp("members")
    url = f"{single.url.rstrip('/')}/{folder.name}"
    with ExitStack() as stack:
        stack.enter_context(entry_points_installed(folder / "installed"))
        backend = url
        if request.param == "redis":
            backend = stack.enter_context(redis_server(folder / "redis", durable=False))
        options = {"environment": python_path(folder / "installed"), "pool": "threads"}
        worker = Worker(url, folder, configuration={"result_backend": backend}, **options)
        stack.enter_context(worker).wait_ready()
        yield stack.enter_context(Celery(broker=url, backend=backend, set_as_current=False))


@pytest.mark.slow
@pytest.mark.parametrize("is_last", [False, True], ids=["worker ends it", "sender ends it"])
def test_chord_of_a_partly_sent_generator_fails(served, tmp_path, is_last):
    gate, log, body_id = tmp_path / "gate", tmp_path / "log", str(uuid4())
    parts = [
        served.signature(hold.name, (str(log), n, str(gate)), task_id=f"{uuid4()}")
        for n in range(3)
    ]
    body = served.signature(add.name, (1, 2), immutable=True)
    body.on_error(served.signature(record.name, (str(tmp_path / "errback"), 7), immutable=True))

    def finish_parts(**_):
        gate.touch()
        for part in parts:
            eventually(served.AsyncResult(part.id).ready, 20, "a part")

    header = lazily([*parts, served.signature("huge", (HUGE,))])
    if is_last:
        signals.before_task_publish.connect(finish_parts, sender="huge")
    try:
        with pytest.raises(OperationalError, match="3 of the group's tasks"):
            chord(header, body, app=served).apply_async(task_id=body_id)
    finally:
        signals.before_task_publish.disconnect(finish_parts, sender="huge")
    gate.touch()
    with pytest.raises(ChordError, match="the limit is"):
        served.AsyncResult(body_id).get(timeout=20)
    eventually(lambda: len(lines_of(tmp_path / "errback")) == 1, 20, "the errback")


@pytest.mark.slow
def test_worker_sends_nothing_of_an_invalid_group_and_fails_its_chain(served, tmp_path):
    log = tmp_path / "log"
    members = [served.signature(record.name, (str(log), n), immutable=True) for n in range(3)]
    members.append(served.signature(add.name, (1, 2)))  # gets a third argument
    step = served.signature(add.name, (1, 2), immutable=True)
    result = chain(step.clone(), group(members, app=served), step.clone()).delay()
    eventually(served.AsyncResult(result.id).failed, 20, "the chain to fail")
    assert step.delay().get(timeout=20) == 3  # which is behind any member in the queue
    assert not lines_of(log)
