"""Checks of Django tasks that are enqueued in an outbox block, with a real node and worker."""

import time
from datetime import UTC, datetime, timedelta

import django
import pytest
from django.core.management import call_command
from django.db import transaction

from broker.client import Client
from broker.testing.celery_worker import running_worker, use_test_broker
from kombu_transport.django_support import task_records as records
from kombu_transport.django_tasks import TaskResultDoesNotExist, TaskResultStatus
from kombu_transport.outbox import outbox
from tests.kombu_transport.django_project import jobs
from tests.kombu_transport.django_project.celery_app import app
from tests.kombu_transport.django_project.checks import SOON_S, ended
from tests.support.cluster import Cluster, eventually


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A single node, with a worker."""
    django.setup()
    call_command("migrate", verbosity=0)
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=1, shards=2) as cluster:
        cluster.wait_settled()
        with use_test_broker(app, cluster.url), running_worker(app):
            yield cluster


def stored(cluster, result):
    with Client(cluster.url) as client:
        return client.results.get(records.KEY + result.id)


def test_enqueue_follows_transaction_and_late_record_is_ignored(cluster, monkeypatch):
    monkeypatch.setattr(records, "OUTBOX_WAIT_S", SOON_S)  # the machine may be slow
    with transaction.atomic(), outbox():
        rolled_back = jobs.note.enqueue("rolled back")
        transaction.set_rollback(True)
    with transaction.atomic(), outbox():
        results = [jobs.note.enqueue("committed"), jobs.pay.enqueue("Declined")]
        first_records = [records.decode_record(stored(cluster, each)) for each in results]
    for result, record in zip(results, first_records, strict=True):
        assert record.worker_ids == []
        ended(result)
        records.store_eventually(app, result.id, record)
        result.refresh()
        assert result.attempts == 1
    assert results[1].errors[0].exception_class is jobs.Declined
    assert jobs.ran == ["committed"]
    assert jobs.note.get_result(rolled_back.id).status == TaskResultStatus.READY


def test_result_is_found_before_its_record_is_stored(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(records._Backlog, "_put", lambda *_: False)  # hold the background thread
        patch.setattr(records, "OUTBOX_WAIT_S", 0.05)
        patch.setattr(records, "BACKLOG_BYTES_MAX", 2000)
        with transaction.atomic(), outbox():
            kept, dropped = jobs.length.enqueue("x" * 1000), jobs.length.enqueue("y" * 1000)
            transaction.set_rollback(True)
        assert stored(cluster, kept) is None
        assert jobs.length.get_result(kept.id).args == ["x" * 1000]
        with pytest.raises(TaskResultDoesNotExist):
            jobs.length.get_result(dropped.id)
    eventually(lambda: stored(cluster, kept), SOON_S, "the record")


def test_enqueue_succeeds_during_outage(cluster):
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    cluster.pause("n1")
    with transaction.atomic(), outbox():
        started = time.monotonic()
        results = [jobs.add.enqueue(number, 1) for number in range(10)]
        later = jobs.add.using(run_after=tomorrow).enqueue(1, 1)
        assert time.monotonic() - started < 3  # 5.5 s if every call waited
    cluster.resume("n1")
    assert [ended(result).return_value for result in results] == list(range(1, 11))
    eventually(lambda: stored(cluster, later), SOON_S, "the record")
    assert jobs.add.get_result(later.id).status == TaskResultStatus.READY
