"""Tests that a batch, in which `watch()` reads workflows, finds the same as separate readings."""

import pytest

from broker.client.session.session import Session
from broker.tasks.cancel import cancel_workflows
from broker.tasks.workflow import step_batch
from broker.tasks.workflow.status import resolve_id, resolve_ids
from tests.kombu_transport.shop import Shop
from tests.kombu_transport.test_workflow_status import STEPS, USUAL, finished
from tests.kombu_transport.workflow_shapes import build
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow


@pytest.fixture
def idle(single, tmp_path):
    shop = Shop(single, tmp_path)
    with shop.client, shop.app:
        yield shop


def read_counting_requests(client, ids):
    calls, call = [], Session.call
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Session, "call", lambda *given: calls.append(given[0]) or call(*given))
        return [each.status.total for each in resolve_ids(client, ids)], calls.count(client)


def check_batch(client, ids):
    def timeless(found):  # a message's times vary by a few milliseconds between requests
        waiting = {(each.task_id, each.message_id, each.state) for each in found.waiting}
        return found._asdict() | {"waiting": waiting}

    batch = {each.status.id: each for each in resolve_ids(client, ids)}
    for id in ids:
        assert timeless(batch[id]) == timeless(resolve_id(client, id))


def test_batch_finds_queued_canceled_and_unknown_workflows(idle):
    ids = [build(idle, shape).apply_async().id for shape in STEPS]
    ids += [build(idle, shape).apply_async(compression="zlib").id for shape in USUAL]
    cancel_workflows(idle.client, ids[:1])
    check_batch(idle.client, [*ids, "unknown"])


def test_batch_finds_succeeded_and_failed_workflows(single, tmp_path):
    with entry_points_installed(tmp_path), Shop(single, tmp_path) as shop:
        ways = {}, {"fixed": str(tmp_path / "never")}
        ids = [build(shop, shape, **how).apply_async().id for shape in USUAL for how in ways]
        assert {finished(shop, id).state for id in ids} == {"succeeded", "failed"}
        check_batch(shop.client, ids)
        ids = [finished(shop, build(shop, "chain").apply_async().id).id for _ in range(4)]
        totals, requests = read_counting_requests(shop.client, ids)
        assert totals == [3] * 4 and requests <= 9


def test_batch_takes_the_requests_of_one_workflow_up_to_its_limit(idle, monkeypatch):
    ids = [build(idle, "chain").apply_async().id for _ in range(15)]
    totals, requests = read_counting_requests(idle.client, ids)
    assert totals == [3] * 15 and 0 < requests <= 6
    monkeypatch.setattr(step_batch, "BATCH_TASKS_MAX", 14)
    assert [len(list(resolve_ids(idle.client, some))) for some in (ids, ids[1:])] == [0, 14]
