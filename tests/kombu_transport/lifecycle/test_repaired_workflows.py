"""Tests that retrying the failed steps completes each kind of workflow, with both backends."""

import threading

import pytest
from celery import chord, group

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.actions.tasks.retry_many import RunAgain
from broker.client import TaskFilter, run_again
from tests.kombu_transport.lifecycle.failing_chord import Orders, failures
from tests.kombu_transport.lifecycle.support import WAIT_S
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory):
    if not redis_is_installed():
        pytest.skip("needs redis-server and the package redis")
    with redis_server(tmp_path_factory.mktemp("repair") / "redis", durable=False) as url:
        yield url


@pytest.fixture(params=["raftmq", "redis"])
def shop(request, app, client):
    if request.param == "redis":
        app.conf.result_backend = request.getfixturevalue("redis_url")
    app.conf.accept_content = ["json", "pickle"]
    return Orders(app, client)


SHAPES = {  # the prices 2 and 4 fail; each has the arguments of all its totals
    "chord": (lambda p, d, t: chord([p(1), p(2), p(4) | d()], t()) | d(), [[1, 2, 8]]),
    "chord of chords": (
        lambda p, d, t: chord([chord([p(1), p(2)], t()) | d(), p(4)], t()),
        [[1, 2], [6, 4]],
    ),
    "failed inner chord": (
        lambda p, d, t: chord([chord([p(2), p(4)], t()), p(1)], t()),
        [[2, 4], [6, 1]],
    ),
    "groups in header": (
        lambda p, d, t: chord([p(4) | group(d(), d()), p(1) | group(p(2), p(3))], t.first()),
        [[8, 8]],
    ),
    "group as body": (lambda p, d, t: chord([p(2), p(4)], group(t(), t())), [[2, 4], [2, 4]]),
    "pickled chains": (
        lambda p, d, t: chord([p(n).set(serializer="pickle") | d() | d() for n in (2, 4)], t()),
        [[8, 16]],
    ),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_retries_complete_failed_chord_once(shop, start_worker, shape):
    @shop.app.task(name="first", shared=False)
    def first(groups):
        assert groups[1] == [2, 3]
        shop.bodies.append(groups[0])

    def total():
        return shop.total.s()

    total.first = first.s
    build, bodies = SHAPES[shape]
    start_worker()
    id = shop.run(build(shop.price.si, shop.double.s, total)).id
    assert len(failures(shop.client)) == 2
    for shop.broken, sent in (({4}, 2), (set(), 1), (set(), 0)):
        seen = RunAgain(workflow=failures(shop.client)[-1].task_id).act(shop.client)
        assert (seen.sent, seen.incomplete) == (sent, False), (id, seen)
        shop.drain()
    assert shop.bodies == bodies


@pytest.mark.parametrize("is_nested", [False, True])
def test_retry_before_the_last_part_spares_the_errback(shop, start_worker, is_nested):
    gate = threading.Event()

    @shop.app.task(name="wait", shared=False)
    def wait():
        return gate.wait(WAIT_S) and 7

    start_worker(pool="threads", concurrency=2)
    part = chord([shop.price.s(2)], shop.total.s()) if is_nested else shop.price.s(2)
    result = chord([part, wait.s()], shop.total.s().on_error(shop.alert()))()
    try:
        eventually(lambda: failures(shop.client), WAIT_S, "the failure")
        shop.broken = set()
        assert run_again(shop.client, TaskFilter())["sent"] == 1
        eventually(
            lambda: [run.state for run in shop.runs()].count("success") == 1 + is_nested,
            WAIT_S,
            "the retry",
        )
    finally:
        gate.set()
    assert (shop.app.AsyncResult(result.id).get(WAIT_S), shop.called) == (9, set())


def test_body_of_repaired_chord_is_not_mistaken_for_its_errback(shop, start_worker):
    start_worker()
    result = shop.run(
        chord([shop.price.s(2), shop.price.s(1)], shop.total.s().on_error(shop.refund()))
    )
    shop.broken = set()
    assert run_again(shop.client, TaskFilter())["skipped_errbacks"] == 1
    run_again(shop.client, TaskFilter(), skip_errbacks=False)
    shop.drain()
    assert (shop.app.AsyncResult(result.id).result, shop.called) == (3, {"refund"})
