"""Tests that the tasks of one block or web request are confirmed as a batch."""

import asyncio
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from amqp.exceptions import ChannelError
from celery import Celery
from kombu import Queue
from kombu.exceptions import OperationalError

from kombu_transport import publish_together
from kombu_transport.together import TogetherMiddleware, django_middleware, together_in_flask
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

TASKS = 30
FULL = {"x-max-length": 2, "x-overflow": "reject-publish"}


@pytest.fixture
def app(single: Cluster) -> Iterator[Celery]:
    """An application with a default queue and a second queue limited to two tasks."""
    name = uuid.uuid4().hex
    with Celery("together", broker=single.url, set_as_current=False) as app:
        app.conf.update(
            task_default_queue=name,
            task_queues=[Queue(name), Queue(f"{name}-full", queue_arguments=FULL)],
            task_ignore_result=True,
            task_publish_retry=False,
        )

        @app.task(name="together.nothing", shared=False)  # type: ignore[untyped-decorator]
        def nothing(number: int) -> None: ...

        nothing.delay(0)  # declares the queue
        app.set_current()
        yield app
        with app.connection_for_write() as connection:
            for queue in app.conf.task_queues:
                connection.default_channel.queue_delete(queue.name)


def send(app: Celery, count: int = TASKS, queue: str = "") -> None:
    for number in range(count):
        options = {"queue": f"{app.conf.task_default_queue}-full"} if queue else {}
        app.tasks["together.nothing"].apply_async((number,), **options)


def send_to_suspended_node(app: Celery, cluster: Cluster) -> None:
    """Send tasks while the node is suspended. A call that waits for its confirm would fail."""
    cluster.pause("n1")
    try:
        send(app)
    finally:
        cluster.resume("n1")


def waiting(app: Celery) -> int:
    with app.connection_for_write() as connection:
        name = app.conf.task_default_queue
        return int(connection.default_channel.queue_declare(name, passive=True).message_count) - 1


def test_block_waits_for_confirms_only_on_exit(single: Cluster, app: Celery) -> None:
    with publish_together():
        send_to_suspended_node(app, single)
    assert waiting(app) == TASKS


def test_block_raises_when_task_is_rejected(app: Celery) -> None:
    with pytest.raises((OperationalError, ChannelError)), publish_together():
        send(app, 3, "full")


def test_exception_in_block_is_not_masked_by_publish_error(
    app: Celery, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        send(app)
        send(app, 3, "full")
        raise KeyError("of the program")

    with pytest.raises(KeyError), publish_together():
        fail()
    assert waiting(app) == TASKS
    assert "a task was not published" in caplog.text


def test_deleted_queue_is_redeclared(app: Celery) -> None:
    with app.connection_for_write() as connection:
        connection.default_channel.queue_delete(app.conf.task_default_queue)
    with publish_together(app):
        send(app)
    assert waiting(app) == TASKS - 1  # the fixture's task was deleted with the queue


# --- web frameworks -----------------------------------------------------------------------


def flask(view: Callable[[str], None]) -> Callable[[str], int]:
    web = pytest.importorskip("flask").Flask("web")
    together_in_flask(web)

    @web.get("/<queue>")  # type: ignore[untyped-decorator]
    def answer(queue: str) -> str:
        view(queue.strip("-"))
        return "done"

    return lambda path: int(web.test_client().get(path).status_code)


def fastapi(view: Callable[[str], None]) -> Callable[[str], int]:
    pytest.importorskip("httpx")
    testing = pytest.importorskip("fastapi.testclient")
    web = pytest.importorskip("fastapi").FastAPI()
    web.add_middleware(TogetherMiddleware)

    @web.get("/{queue}")  # type: ignore[untyped-decorator]
    def answer(queue: str) -> str:
        view(queue.strip("-"))
        return "done"

    client = testing.TestClient(web, raise_server_exceptions=False)
    return lambda path: int(client.get(path).status_code)


def django(view: Callable[[str], None]) -> Callable[[str], int]:
    return _django(view, is_async=False)


def django_async(view: Callable[[str], None]) -> Callable[[str], int]:
    return _django(view, is_async=True)


def _django(view: Callable[[str], None], *, is_async: bool) -> Callable[[str], int]:
    pytest.importorskip("django")
    from django.conf import settings
    from django.core.handlers.base import BaseHandler
    from django.http import HttpResponse
    from django.test import RequestFactory, override_settings
    from django.urls import path

    if not settings.configured:
        settings.configure(ALLOWED_HOSTS=["*"])

    def answer(_: Any, queue: str) -> Any:
        view(queue.strip("-"))
        return HttpResponse("done")

    urls = type("Urls", (), {"urlpatterns": [path("<queue>", answer)]})
    middleware = f"{django_middleware.__module__}.{django_middleware.__name__}"

    def get(path: str) -> int:
        with override_settings(MIDDLEWARE=[middleware], ROOT_URLCONF=urls):
            handler, request = BaseHandler(), RequestFactory().get(path)
            handler.load_middleware(is_async=is_async)
            if is_async:
                return int(asyncio.run(handler.get_response_async(request)).status_code)
            return int(handler.get_response(request).status_code)

    return get


@pytest.mark.parametrize("framework", [flask, fastapi, django, django_async])
def test_middleware_waits_for_confirms_once_per_request(
    single: Cluster, app: Celery, framework: Any
) -> None:
    def view(queue: str) -> None:
        if queue:
            send(app, 3, queue)
        else:
            send_to_suspended_node(app, single)

    get = framework(view)
    assert get("/-") == 200
    assert waiting(app) == TASKS
    assert get("/full") == 500
