"""Uses each task feature for two tenants whose record IDs collide. See `test_django_tenants.py`."""

import math
import os
from contextlib import closing, suppress
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from celery import chord, group
from click.testing import CliRunner
from django.conf import settings
from django.core.cache import cache
from django.db import connection, transaction
from django_tenants.utils import schema_context

from broker.cli import cli
from broker.client import Client, TaskFilter
from broker.errors import ConfigError
from broker.tasks.repair.retry_message import retry_id
from kombu_transport import publish_together, schedules
from kombu_transport.aio import send, wait
from kombu_transport.beat import RaftMQScheduler
from kombu_transport.beat.sender import Run
from kombu_transport.check.application import check_app
from kombu_transport.django_support.celery_beat_import import import_periodic_tasks
from kombu_transport.outbox import django_table, outbox
from kombu_transport.outbox.relay import relay_of
from tests.kombu_transport.tenants import tasks
from tests.kombu_transport.tenants.project import SOON_S, TENANTS, for_each, running_project, values
from tests.kombu_transport.tenants.tasks import Note, app, append, read, render, stumble
from tests.kombu_transport.tenants.views import HANDLERS, serve
from tests.support.cluster import eventually

PUBLIC_SCOPE = "public" if os.environ["TENANTS_SCOPE"] else None
NOW = {"x-unique-quiet": 0}


def wait_for_notes(*patterns):
    expected = [{each.format(tenant) for each in patterns} for tenant in TENANTS]

    def are_present():
        found = for_each(lambda: set(Note.objects.values_list("text", flat=True)))
        return all(map(set.issubset, expected, found))

    eventually(are_present, SOON_S, f"the notes {expected}")


def raftmq(*words):
    done = CliRunner().invoke(cli, [*words, "--url", settings.URL])
    assert done.exit_code == 0, done.output


@pytest.fixture(scope="module", autouse=True)
def worker(tmp_path_factory):
    with running_project(tasks, tmp_path_factory.mktemp("worker")) as worker:
        yield worker


@pytest.fixture(autouse=True)
def no_notes():
    for_each(lambda: Note.objects.all().delete())


def test_async_task_keeps_its_schema_in_queries_threads_and_the_tasks_that_it_sends():
    for tenant, result in zip(TENANTS, for_each(lambda: tasks.read_async.delay(1)), strict=True):
        owners, sent = result.get(SOON_S)
        assert owners + values(map(app.AsyncResult, sent)) == [tenant] * 4


CALLS = {
    "delay": lambda: read.delay(1),
    "by name": lambda: app.send_task(read.name, [1]),
    "countdown": lambda: read.apply_async([1], countdown=0.2, priority=5),
    "deduplication": lambda: read.apply_async([1], headers={"x-deduplication-id": "invoice-1"}),
    "memoization": lambda: tasks.read_memoized.delay(1),
    "retry": lambda: stumble.delay(1, "retry"),
    "replace": lambda: stumble.delay(1, "replace"),
    "hold": lambda: stumble.delay(1, "hold"),
}


@pytest.mark.parametrize("feature", CALLS)
def test_each_tenant_receives_its_own_result(feature):
    assert values(for_each(CALLS[feature])) == TENANTS


def test_workflows_stay_in_their_schema():
    def start():
        parts = [read.s(1), read.s(1) | append.s(1), read.starmap([(1,)])]
        return chord(parts, append.s(1)).delay()

    assert values(for_each(start)) == [[[t, [t, t], [t]], t] for t in TENANTS]
    assert values(for_each(lambda: read.chunks([(1,)] * 2, 1)())) == [[[t]] * 2 for t in TENANTS]


def test_one_batch_serves_both_tenants():
    with publish_together(app):
        results = for_each(lambda: group(read.s(1), read.s(1)).delay())
    assert values(results) == [[t, t] for t in TENANTS]


def test_schema_header_selects_the_scope():
    headers = [{"_schema_name": t, "x-deduplication-id": "from-public"} for t in TENANTS]
    assert values([read.apply_async([1], headers=each) for each in headers]) == TENANTS


def test_unique_calls_merge_within_a_tenant_and_their_chains_continue():
    chains = for_each(lambda: (render.s(1, "old") | append.s(1)).delay())
    headers = {"x-unique-task": render.unique_id(1, ""), **NOW}
    newest = for_each(lambda: app.send_task(render.name, [1, "new"], headers=headers))
    assert values(newest) == ["north new", "south new"]
    assert values(chains) == [["north new", "north"], ["south new", "south"]]


def test_singleton_excludes_only_the_same_tenant():
    running = for_each(lambda: tasks.export.delay(1))
    wait_for_notes("exporting")
    for skipped in for_each(lambda: tasks.export.delay(1)):
        assert "skipped" in str(skipped.get(SOON_S, propagate=False))
    for_each(lambda: Note.objects.all().delete())
    assert values(running) == TENANTS


@pytest.mark.parametrize(
    ("how", "options"),
    [("raise", {}), ("kill", {}), ("hang", {"time_limit": 1}), ("expire", {"expires": -1})],
)
def test_errbacks_run_for_the_failed_tenant(how, options):
    def start():
        errbacks = [tasks.queued_errback.s(), tasks.inline_errback.s()]
        headers = {"x-key": f"key-{connection.schema_name}"}
        stumble.apply_async([1, how], link_error=errbacks, headers=headers, **options)

    for_each(start)
    wait_for_notes("inline {0}", "queued key-{0} {0}")


def test_operator_retry_keeps_the_tenant():
    def retry(result):
        with Client(settings.URL) as client:
            wanted = TaskFilter(task_id=result.id)
            (run,) = eventually(lambda: client.tasks.history(wanted).runs, SOON_S, "the failure")
        raftmq("task", "retry", result.id)
        return app.AsyncResult(retry_id(run))

    assert values(map(retry, for_each(lambda: stumble.delay(1, "raise")))) == TENANTS


def test_paused_calls_resume_for_their_tenant():
    raftmq("task", "pause", render.name)
    results = for_each(lambda: render.apply_async([1, "paused"], headers=NOW))
    raftmq("task", "resume", render.name)
    assert values(results) == ["north paused", "south paused"]


@pytest.mark.parametrize("is_swept", [False, True])
def test_outbox_sends_committed_tasks(is_swept, monkeypatch):
    monkeypatch.setattr(relay_of(app), "_paused_until", math.inf if is_swept else 0)
    with suppress(KeyError), transaction.atomic(), outbox():
        undone = for_each(lambda: read.delay(1))
        raise KeyError
    with transaction.atomic():  # commits in the public schema
        results = for_each(lambda: read.delay_on_commit(1))
    assert values(results) == TENANTS
    assert [each.state for each in undone] == ["PENDING"] * 2


def test_outbox_only_in_tenant_apps_is_rejected(monkeypatch):
    monkeypatch.setattr(django_table, "_swept_names", {})
    connection.cursor().execute("ALTER TABLE public.raftmq_outbox RENAME TO hidden")
    try:
        with pytest.raises(ConfigError, match="SHARED_APPS"), transaction.atomic():
            for_each(lambda: read.delay_on_commit(1))
    finally:
        connection.cursor().execute("ALTER TABLE public.hidden RENAME TO raftmq_outbox")


def test_async_view_sends_for_its_tenant():
    async def view():
        return await wait(await send(read.s(1)), SOON_S)

    assert for_each(lambda: async_to_sync(view)()) == TENANTS


def test_django_task_runs_for_its_tenant():
    results = for_each(lambda: tasks.read_in_django.enqueue(1))
    eventually(lambda: all(x.refresh() or x.is_finished for x in results), SOON_S, "the tasks")
    assert [each.return_value for each in results] == TENANTS


def test_schedule_entry_runs_for_the_tenant_that_set_it():
    entries = schedules(app)
    for_each(lambda: entries.set(f"{connection.schema_name}:1", 3600, read.s(1)))
    with schema_context("south"), pytest.raises(ConfigError, match="another tenant"):
        entries.set("north:1", 3600, read.s(1))
    assert values([entries.run(f"{tenant}:1") for tenant in TENANTS]) == TENANTS


def test_tenant_aware_scheduler_sends_one_task_per_tenant_even_if_it_repeats_a_run():
    from tenant_schemas_celery.scheduler import TenantAwareSchedulerMixin

    sent = []

    class Scheduler(TenantAwareSchedulerMixin, RaftMQScheduler):
        def apply_async(self, *args, **options):
            sent.append(super().apply_async(*args, **options))
            return sent[-1]

    other = type(app)("other", broker=settings.URL, backend=settings.URL, set_as_current=False)
    with closing(Scheduler(other)) as scheduler:
        eventually(lambda: (scheduler.tick(), scheduler.duties.is_active())[1], SOON_S, "the lock")
        options = {"headers": {"_all_tenants_only": True}}
        entry = scheduler.Entry("all", read.name, schedule=60, args=[1], options=options, app=other)
        for _ in range(2):
            scheduler._sender.send(Run(entry, other.now(), "run", other.now()))
    assert sorted(values(set(sent))) == TENANTS


def test_import_lists_the_periodic_tasks_of_tenants():
    from django_celery_beat import models

    def create():
        hourly = models.IntervalSchedule.objects.create(every=1, period="hours")
        models.PeriodicTask.objects.create(name="report", task=read.name, interval=hourly)

    for_each(create)
    with Client(settings.URL) as client:
        outcomes = import_periodic_tasks(app, client, dry_run=True)
    assert [(x.action.value, x.reason.split("'")[1]) for x in outcomes] == [
        ("rejected", t) for t in TENANTS
    ]


def test_caches_are_separate():
    assert for_each(lambda: tasks.memoized_owner(1)) == TENANTS
    assert for_each(lambda: cache.get_or_set("invoice-1", tasks.owner_of(1))) == TENANTS
    assert for_each(lambda: async_to_sync(cache.aget)("invoice-1")) == TENANTS
    assert for_each(lambda: cache.delete_pattern("invoice-*")) == [1, 1]


def test_task_that_selects_the_public_schema_has_no_scope():
    sent = values(for_each(tasks.send_in_public.delay))
    assert values(map(app.AsyncResult, sent)) == [["public", PUBLIC_SCOPE]] * 2


def test_errback_of_a_killed_task_can_send_for_another_tenant():
    with schema_context("north"):
        stumble.apply_async([1, "kill"], link_error=tasks.errback_for_south.s())
    with schema_context("south"):
        eventually(Note.objects.filter(text="queued None south").exists, SOON_S, "the errback")


def test_entry_without_a_tenant_runs_in_the_public_schema():
    schedules(app).set("shared", 3600, tasks.whereabouts.s())
    with schema_context("north"):
        assert schedules(app).run("shared").get(SOON_S) == ["public", PUBLIC_SCOPE]


def test_check_has_no_finding_about_the_scope():
    assert not [each for each in check_app(app) if "raftmq_scope" in each.subjects]


@pytest.mark.parametrize("handler", HANDLERS)
def test_blocking_calls_in_async_view_have_its_tenant(handler):
    call_id = uuid4()  # all runs of these checks share a node

    @tasks.app_cache(app, "views").memoize(name=str(call_id), key=())
    def memoized(schema):
        return schema

    def view(schema):
        once = read.apply_async([1], headers={"x-deduplication-id": str(call_id)})
        chosen = read.apply_async([1], headers={"_schema_name": "south"})
        return memoized(schema), [read.delay(1).id, once.id, chosen.id]

    for tenant, (cached, ids) in zip(TENANTS, serve(handler, view), strict=True):
        assert cached == tenant
        assert values(map(app.AsyncResult, ids)) == [tenant, tenant, "south"]
