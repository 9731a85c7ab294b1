"""Tests that locks with secret names are hidden, and still exclude older clients."""

import json
import traceback
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, urlencode

import pytest
from celery import Celery
from celery.exceptions import Reject

from broker.client import Client
from broker.errors import LockLost, LockTimeout
from kombu_transport import singleton
from kombu_transport.runtime.locks import get_lock_client
from tests.end_to_end.http_calls import done
from tests.end_to_end.operations import run
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

SECRET = "hunter2"


@pytest.fixture
def client(calm_cluster):
    with Client(calm_cluster.url) as client:
        yield client


def displayed(cluster) -> str:
    texts = [run(cluster, f"lock {verb} --json") for verb in ("list", "graph", "deadlocks")]
    paths = ("/locks", "/locks?limit=1", "/locks/waits", "/audit")
    return str([*texts, *(done(cluster.nodes[0], "GET", path) for path in paths)])


@pytest.mark.parametrize(
    ("options", "argument", "name"),
    [
        ({"key": "api_token"}, "api_token", '(api_token="hunter2")'),
        ({}, "iban", '(given={"iban":"hunter2"})'),
        ({"key": lambda iban: f"of-{iban}"}, "iban", "of-hunter2"),
        ({"key": "patient", "keep_arguments": False}, "patient", '(patient="hunter2")'),
    ],
)
def test_singleton_hides_its_lock_name(calm_cluster, client, options, argument, name):
    app = Celery(broker=calm_cluster.url, set_as_current=False)
    app.conf.broker_transport_options = {"secret_names": ["token", "iban"]}
    old_worker = client.lock(name, domain="sync", owner=1, wait=30, confirm=True)

    @singleton(app.task, name="sync", on_running="reject", bind=True, shared=False, **options)
    def sync(self, **given):
        pool.submit(old_worker.acquire)
        eventually(lambda: client.locks.show(name, "sync").waiting, 10, "the old worker to wait")
        assert SECRET not in displayed(calm_cluster)
        hidden = f"***#{self.lock_token}"
        shown = json.loads(run(calm_cluster, f"lock show '{hidden}' --domain sync --json"))
        assert (shown["name"], shown["waiting"]) == (hidden, 1)
        assert "was taken from" in run(calm_cluster, f"lock break '{hidden}' --domain sync --yes")
        eventually(lambda: not self.check_lock(), 10, "the loss of the lock")

    sync.push_request(id="t1", hostname="w1", called_directly=False)
    with get_lock_client(app):
        for outcome in (LockLost, Reject):
            with ThreadPoolExecutor(1) as pool, pytest.raises(outcome) as raised:
                sync(**{argument: SECRET})
            assert SECRET not in "".join(traceback.format_exception(raised.value))
    old_worker.release()
    assert SECRET not in displayed(calm_cluster)


def test_locks_of_old_workers_are_paged_and_broken_by_hidden_name(calm_cluster, client):
    node, names = calm_cluster.nodes[0], [f'(password="{SECRET}",user={n})' for n in range(3)]
    locks = [client.lock(name, domain="old") for name in (*names, "(user=1)")]
    hidden = [f"***#{lock.acquire()}" for lock in locks][:3]
    listed, after = [], []
    while after is not None:
        query = urlencode({"domain": "old", "limit": 1, "after": after}, doseq=True)
        page = done(node, "GET", f"/locks?{query}")
        assert SECRET not in str(page)
        listed, after = listed + [each["name"] for each in page["locks"]], page["next"]
    assert listed == [*hidden, "(user=1)"]
    assert done(node, "GET", f"/locks?prefix={quote(names[0][:12])}")["locks"] == []
    with pytest.raises(LockTimeout) as raised:
        client.lock(names[0], domain="old", owner=9).acquire(0)
    assert SECRET not in f"{raised.value} {locks[0]}"
    assert done(node, "DELETE", f"/locks/%2F/{quote(hidden[1])}?domain=old")["freed"] == 1
    assert [each.name for each in client.locks.all("old")] == [names[0], names[2], "(user=1)"]


def test_memoized_function_hides_its_lock_name(calm_cluster, client):
    @client.cache("profiles").memoize(name="profile")
    def profile(api_key):
        return displayed(calm_cluster)

    text = profile(SECRET)
    assert "computing a cached value" in text and SECRET not in text
