"""Tests of the outbox with a real node and database. `test_outbox.py` runs them."""

import asyncio
import contextvars
import math
import os
import signal
import socket
import threading
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime
from unittest import mock

import psutil
import pytest
import sqlalchemy as sql
from celery import chord, group
from celery.exceptions import SoftTimeLimitExceeded
from django.core.management import call_command
from django.db import connections, transaction
from django.test import TestCase as DjangoTestCase
from kombu import Exchange, Queue
from kombu.common import Broadcast
from sqlalchemy.orm import Session

from broker.client import Client
from broker.errors import ConfigError
from broker.wire.deduplication import RELEASED_IDS
from kombu_transport.aio import send
from kombu_transport.app.unique import unique
from kombu_transport.outbox import capture, outbox, outbox_table, relay
from kombu_transport.outbox.django_table import DjangoTable
from kombu_transport.outbox.relay import relay_of
from kombu_transport.outbox.rows import TABLE_NAME, Row
from kombu_transport.outbox.sqlalchemy_table import EngineTable
from kombu_transport.outbox.sweeper import Sweeper
from kombu_transport.together import publish_together
from kombu_transport.worker.canvas.follow_ups import send_follow_up
from tests.kombu_transport.outbox.databases import ALIASES, DATABASES
from tests.kombu_transport.outbox.project import create_app, create_engine, engine
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

IS_SQLITE = engine.dialect.name == "sqlite"


class Rollback(Exception):
    pass


class DjangoOrm:
    table = DjangoTable

    @contextmanager
    def transaction(self):
        """Open a transaction and an outbox block, and yield a factory for savepoints."""
        with transaction.atomic(), outbox():
            yield transaction.atomic


class SqlAlchemyOrm:
    table = EngineTable

    @contextmanager
    def transaction(self):
        with Session(engine) as session, session.begin(), outbox(session):
            yield session.begin_nested


class Shop:
    """An application whose tasks go to a new queue."""

    def __init__(self, url, **configuration):
        self.queue = uuid.uuid4().hex
        self.app = create_app(url, task_default_queue=self.queue, **configuration)
        self.echo = self.app.tasks["echo"]

    def leave_rows(self):
        """Make commits leave their rows to the sweeper, as they do during an outage."""
        relay_of(self.app)._paused_until = math.inf

    def sweep(self):
        sweeper = Sweeper(self.app)
        while sweeper.sweep():
            pass

    def messages(self, queue=None):
        """Remove and return the ready messages."""
        with self.app.connection_for_read() as connection:
            channel = connection.default_channel
            if queue is None:
                self.app.amqp.queues[queue := self.queue](channel).declare()
            return list(iter(lambda: channel.basic_get(queue, no_ack=True), None))

    def received(self, queue=None):
        """Remove the ready messages, and return the argument of each."""
        return [message.decode()[0][0] for message in self.messages(queue)]


def rows(*aliases):
    return [row for each in aliases or ALIASES for row in DjangoTable(each).rows.order_by("due_us")]


@pytest.fixture(scope="module", autouse=True)
def tables():
    for alias in ALIASES:
        call_command("migrate", database=alias, verbosity=0)


@pytest.fixture(autouse=True)
def empty_outbox(monkeypatch):
    monkeypatch.setattr(capture, "SWEEP_DELAY_US", 0)
    monkeypatch.setattr(
        relay, "COMMIT_TIMEOUT_S", 30.0
    )  # a busy machine must not look like an outage
    for alias in ALIASES:
        DjangoTable(alias).rows.delete()


@pytest.fixture(params=[DjangoOrm, SqlAlchemyOrm], ids=["django", "sqlalchemy"])
def orm(request):
    return request.param()


@pytest.fixture
def shop(single):
    return Shop(single.url)


@pytest.fixture(scope="module")
def client(single):
    with Client(single.url) as client:
        yield client


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def run_until_killed(function):
    """Call a function in a forked child, which must be killed by SIGKILL."""
    connections.close_all()
    engine.dispose()
    if (pid := os.fork()) == 0:
        try:
            function()
        except BaseException:  # noqa: BLE001  the child must not return into pytest
            traceback.print_exc()
        os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL


def test_tasks_are_queued_in_order_at_commit(orm, shop):
    with orm.transaction():
        result = shop.echo.delay(1)
        group(shop.echo.s(2), shop.echo.s(3)).delay()
        (shop.echo.s(4) | shop.echo.s()).delay()
        shop.app.send_task("echo", [5])
        assert shop.received() == []
    messages = shop.messages()
    assert [each.decode()[0] for each in messages] == [[1], [2], [3], [4], [5]]
    assert messages[0].headers["id"] == result.id
    assert rows() == []


@pytest.mark.parametrize(
    ("step", "left", "before_sweep", "after_sweep"),
    [
        ("before commit", 0, [], []),
        ("after commit", 2, [], [1, 2]),
        ("after publish", 2, [1, 2], []),
        ("during sweep", 2, [1, 2], []),
    ],
)
def test_killed_process_queues_committed_tasks_once(
    orm, shop, step, left, before_sweep, after_sweep
):
    def work():
        setattr(orm.table, "by_id" if step == "after commit" else "delete", die)
        if step == "during sweep":
            shop.leave_rows()
        with orm.transaction():
            shop.echo.delay(1)
            shop.echo.apply_async([2], headers=short_deduplication)
            if step == "before commit":
                die()
        shop.sweep()

    # The user's ID is forgotten immediately, so only the row's ID prevents a duplicate.
    short_deduplication = {"x-deduplication-id": "a", "x-deduplication-window": 1}
    with orm.transaction():  # the child must not use the session that this opens
        shop.echo.delay(0)
    run_until_killed(work)
    assert (len(rows()), shop.received()) == (left, [0, *before_sweep])
    shop.sweep()
    assert (rows(), shop.received()) == ([], after_sweep)


def test_third_of_transactions_roll_back_while_sweeper_races(orm, shop):
    count, done = int(os.environ.get("OUTBOX_TRANSACTIONS", "30")), threading.Event()

    def sweep():
        sweeper = Sweeper(shop.app)
        while not done.wait(0.005):
            sweeper.sweep()
        connections.close_all()

    with ThreadPoolExecutor() as pool:
        sweeping = pool.submit(sweep)
        try:
            for number in range(count):
                with suppress(Rollback), orm.transaction():
                    shop.echo.delay(number)
                    if number % 3 == 0:
                        raise Rollback
        finally:
            done.set()
        sweeping.result()
    shop.sweep()
    assert sorted(shop.received()) == [number for number in range(count) if number % 3]
    assert rows() == []


def test_savepoint_rollback_discards_only_its_tasks(orm, shop):
    with orm.transaction() as savepoint:
        with suppress(Rollback), savepoint():
            shop.echo.delay(1)
            raise Rollback
        shop.echo.delay(2)
        with savepoint():
            shop.echo.delay(3)
        with suppress(Rollback), savepoint():
            shop.echo.delay(4)
            raise Rollback
        assert shop.received() == []
    with suppress(Rollback), orm.transaction() as savepoint:
        with savepoint():
            shop.echo.delay(5)
        raise Rollback
    assert (shop.received(), rows()) == ([2, 3], [])


@pytest.mark.parametrize("inner", ["django", "sqlalchemy"])
def test_rows_follow_transaction_of_their_database(single, inner):
    shop = Shop(single.url, raftmq_outbox={"databases": ["default", "other", engine]})
    with suppress(Rollback), transaction.atomic(), outbox():
        shop.echo.delay(1)
        if inner == "django":
            with transaction.atomic("other"), outbox(using="other"):
                shop.echo.delay_on_commit(2)
                assert [len(rows(alias)) for alias in ALIASES] == [1, 1, 0]
        else:
            with SqlAlchemyOrm().transaction():
                shop.echo.delay(2)
        shop.echo.delay(3)
        raise Rollback
    assert (shop.received(), rows()) == ([2], [])


def test_outbox_leaves_info_of_session_to_application(shop):
    with Session(engine) as first, first.begin(), outbox(first):
        shop.echo.delay(1)
    with Session(engine, info=first.info) as second, second.begin(), outbox(second):
        shop.echo.delay(2)
    assert (shop.received(), first.info) == ([1, 2], {})


def test_session_that_reads_from_replica_writes_to_primary(shop):
    replica = create_engine("replica")

    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return engine if isinstance(clause, sql.Insert | sql.Update | sql.Delete) else replica

    shop.leave_rows()
    with RoutingSession() as session, session.begin(), outbox(session):
        shop.echo.delay(1)
    assert [len(rows(alias)) for alias in ALIASES] == [0, 1, 0]


@pytest.mark.skipif(IS_SQLITE, reason="SQLite has only one writer at a time")
def test_long_transaction_is_swept_after_younger_ones(orm, shop):
    def commit_younger():
        with orm.transaction():
            shop.echo.delay("young")
        sweeper.sweep()
        connections.close_all()

    sweeper = Sweeper(shop.app)
    shop.leave_rows()
    with orm.transaction(), ThreadPoolExecutor() as pool:
        shop.echo.delay("old")
        pool.submit(commit_younger).result()
        assert shop.received() == ["young"]
    sweeper.sweep()
    assert (shop.received(), rows()) == (["old"], [])


def test_racing_sweeps_queue_each_task_once(orm, shop, monkeypatch):
    shop.leave_rows()
    with orm.transaction():
        for number in range(10):
            shop.echo.delay(number)
    both_published, delete = threading.Barrier(2, timeout=30), orm.table.delete
    monkeypatch.setattr(orm.table, "delete", lambda *args: (both_published.wait(), delete(*args)))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda _: (shop.sweep(), connections.close_all()), range(2)))
    assert (shop.received(), rows()) == (list(range(10)), [])


def test_oversized_body_raises_inside_transaction(orm, single):
    shop = Shop(single.url)
    shop.app.conf.raftmq_outbox["body_bytes_max"] = 1000
    with orm.transaction():
        shop.echo.delay("x" * 800)
        with pytest.raises(Exception, match="the limit is 1000"):
            shop.echo.delay("x" * 1000)
    assert shop.received() == ["x" * 800]


def test_rejected_row_is_named_and_does_not_block_others(orm, shop, caplog):
    shop.leave_rows()
    with orm.transaction():
        shop.echo.delay(1)
        rejected = shop.echo.apply_async([2], queue=Queue("missing", no_declare=True))
        shop.echo.delay(3)
    shop.sweep()
    shop.sweep()
    (row,) = rows()
    assert shop.received() == [1, 3] and "missing" in row.error
    assert caplog.text.count(f"row {row.id} with task echo[{rejected.id}] was rejected") == 1


def test_row_is_sent_only_to_its_virtual_host(orm, single, monkeypatch):
    monkeypatch.setattr(relay, "REJECTED_RETRY_US", 0)
    production, staging = (Shop(f"raftmq://{single.nodes[0].address}/{each}") for each in "ps")
    production.leave_rows()
    with orm.transaction():
        production.echo.delay(1)
    staging.sweep()
    (row,) = rows()
    assert "'p'" in row.error
    production.sweep()
    assert (production.received(), rows()) == ([1], [])


@pytest.mark.parametrize("alias", ["default", "other"], ids=["django", "sqlalchemy"])
def test_old_rows_of_another_application_are_reported_once(shop, alias, caplog, monkeypatch):
    monkeypatch.setattr("kombu_transport.outbox.sweeper.UNSWEPT_INTERVAL_S", 0)
    table, sweeper = DjangoTable(alias), Sweeper(shop.app)
    for name, due_us in (("web", 0), ("web", 1), ("recent", relay.now_us())):
        table.insert(Row(uuid.uuid4().hex, name, due_us, "", b""))
    sweeper.sweep()
    sweeper.sweep()
    (warning,) = caplog.messages
    assert "application 'web'" in warning and "'shop'" in warning and len(rows()) == 3


@pytest.mark.skipif(IS_SQLITE, reason="only PostgreSQL has a connection pool")
def test_child_forked_during_sweeps_has_its_own_pooled_connections(shop, monkeypatch):
    def local_ports():
        return {each.laddr.port for each in psutil.Process().net_connections() if each.raddr}

    def child():
        with connections["default"].cursor() as cursor:
            cursor.execute("SELECT 1")
            with socket.socket(fileno=os.dup(cursor.connection.fileno())) as own:
                assert own.getsockname()[1] not in inherited
        die()

    pytest.importorskip("psycopg_pool")
    connections.close_all()
    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setitem(connections.settings["default"]["OPTIONS"], "pool", {"min_size": 1})
        try:
            thread.submit(lambda: (shop.sweep(), connections.close_all())).result()
            inherited = local_ports()
            run_until_killed(child)
        finally:
            connections["default"].close_pool()


def test_deleted_queue_and_exchange_are_declared_again(orm, shop, client):
    name = f"{shop.queue}-topic"
    queue = Queue(name, Exchange(name, "topic"), "a.b")
    for delete in (client.delete_queue, client.delete_exchange, client.delete_queue):
        with orm.transaction():
            shop.echo.apply_async([1], queue=queue)
        assert (rows(), shop.received(name)) == ([], [1])
        delete(name)


def test_row_with_an_outdated_declaration_is_sent(orm, shop, client):
    name = f"{shop.queue}-changed"
    client.declare_exchange(name, "topic")
    client.declare_queue(name, arguments={"x-max-length": 9})
    with orm.transaction():
        shop.echo.apply_async([1], queue=Queue(name, Exchange(name), name, max_length=5))
    assert (rows(), shop.received(name)) == ([], [1])


def test_migration_matches_model_and_sqlalchemy_table():
    def describe(inspector):
        columns = inspector.get_columns(TABLE_NAME)
        indexes = {each["name"]: each["column_names"] for each in inspector.get_indexes(TABLE_NAME)}
        return (
            [(each["name"], str(each["type"]), each["nullable"]) for each in columns],
            inspector.get_pk_constraint(TABLE_NAME)["constrained_columns"],
            indexes["raftmq_outbox_due"],
        )

    call_command("makemigrations", "--check", "--dry-run")
    replica, table = create_engine("replica"), outbox_table(sql.MetaData())
    migrated = describe(sql.inspect(replica))
    table.drop(replica)
    table.create(replica)
    assert describe(sql.inspect(replica)) == migrated


def test_manual_commits_are_swept_and_deletion_is_committed(shop):
    connection = connections["default"]
    connection.set_autocommit(False)
    try:
        shop.echo.delay_on_commit(1)
        connection.commit()
        shop.sweep()
    finally:
        connection.close()
    assert (shop.received(), rows()) == ([1], [])


class TestAnyDatabase:
    """Behavior that does not depend on the kind of database, and is checked only on SQLite."""

    def test_countdown_and_expiry_count_from_call(self, orm, shop, monkeypatch):
        shop.leave_rows()
        with orm.transaction():
            shop.echo.apply_async(["expired"], expiration=60)
            shop.echo.apply_async(["fresh"], expiration=7200)
            shop.echo.apply_async(["later"], countdown=7200)
            began = time.time()
            shop.echo.apply_async(["due"], countdown=0.01, expires=7200)
            ended = time.time()
        in_an_hour = relay.now_us() + 3_600_000_000
        monkeypatch.setattr(relay, "now_us", lambda: in_an_hour)
        shop.sweep()
        messages = {each.decode()[0][0]: each for each in shop.messages()}
        assert (list(messages), rows()) == (["fresh", "due"], [])
        for header, seconds in (("eta", 0.01), ("expires", 7200)):
            moment = datetime.fromisoformat(messages["due"].headers[header]).timestamp()
            assert began <= moment - seconds <= ended

    def test_unique_calls_and_user_duplicates_are_merged(self, orm, shop):
        @unique(shop.app.task, key="page", shared=False)
        def render(version, page):
            pass

        with orm.transaction():
            for version in range(3):
                render.delay(version, "home")
                shop.echo.apply_async([f"v{version}"], headers={"x-deduplication-id": "a"})
        assert (shop.received(), rows()) == ([2, "v0"], [])

    def test_deleted_rows_are_released_by_next_message(self, orm, shop, monkeypatch):
        sent, options = [], relay.Relay._options

        def record(*args):
            sent.append(options(*args))
            return sent[-1]

        monkeypatch.setattr(relay.Relay, "_options", record)
        for number in range(3):
            with orm.transaction():
                shop.echo.delay(number)
        ids = [[each["dedup_id"]] for each in sent]
        assert [each.get(RELEASED_IDS) for each in sent] == [None, *ids[:2]]

    def test_eager_tasks_run_without_rows(self, orm, single):
        shop, ran = Shop(single.url, task_always_eager=True), []

        @shop.app.task(shared=False)
        def task(value):
            ran.append(value)

        with orm.transaction():
            assert shop.echo.delay(1).get() == 1
        with transaction.atomic():
            assert task.delay_on_commit(2).id
            assert (ran, rows()) == ([], [])
        assert (ran, shop.received()) == ([2], [])

    def test_task_without_transaction_is_sent_immediately(self, shop):
        shop.echo.delay_on_commit(1)
        with outbox():
            shop.echo.delay(2)
            assert (shop.received(), rows()) == ([1, 2], [])

    def test_chord_is_rejected(self, orm, single):
        shop = Shop(single.url, result_backend=single.url)
        header = [shop.echo.s(1), shop.echo.s(2)]
        with orm.transaction():
            for workflow in (chord(header, shop.echo.s()), group(header) | shop.echo.s()):
                with pytest.raises(ConfigError, match="chord"):
                    workflow.delay()
        assert shop.received() == []

    def test_broadcast_and_event_need_no_recipient(self, single, client):
        shop = Shop(single.url, task_send_sent_event=True)
        client.declare_exchange("news", "fanout")
        with DjangoOrm().transaction():
            shop.echo.apply_async([1], queue=Broadcast("news"))
            assert len(rows()) == 2
        assert rows() == []

    def test_undeclared_queue_behind_exchange_keeps_row(self, shop, client):
        client.declare_exchange("orders", "topic")
        queue = Queue("unbound", Exchange("orders", "topic"), "a", no_declare=True)
        with DjangoOrm().transaction():
            shop.echo.apply_async([1], queue=queue)
        assert [bool(row.error) for row in rows()] == [True]

    def test_rpc_reply_queue_is_declared_for_every_task(self, single, client):
        shop = Shop(single.url, result_backend="rpc://")
        for _ in range(2):
            with DjangoOrm().transaction():
                shop.echo.delay(1)
            (message,) = shop.messages()
            client.declare_queue(message.properties["reply_to"], passive=True)
            client.delete_queue(message.properties["reply_to"])

    def test_publish_together_leaves_block_to_outbox(self, orm, shop):
        with publish_together(shop.app):
            with suppress(Rollback), orm.transaction():
                shop.echo.delay(1)
                raise Rollback
            with orm.transaction(), publish_together(shop.app):
                shop.echo.delay(2)
            shop.echo.delay(3)
        assert shop.received() == [2, 3]

    def test_context_that_outlives_block_publishes_directly(self, shop):
        with SqlAlchemyOrm().transaction():
            context = contextvars.copy_context()  # as `asyncio.create_task` does
        context.run(shop.echo.delay, 1)
        assert shop.received() == [1]

    def test_django_test_case_sends_only_when_callbacks_run(self, shop):
        with suppress(Rollback), transaction.atomic():
            with DjangoTestCase.captureOnCommitCallbacks(execute=True):
                shop.echo.delay_on_commit(1)
            shop.echo.delay_on_commit(2)
            assert len(rows()) == 1
            raise Rollback
        assert (shop.received(), rows()) == ([1], [])

    def test_captured_hooks_send_only_their_own_tasks(self, shop):
        with suppress(Rollback), transaction.atomic():
            shop.echo.delay_on_commit("from setUp")
            with DjangoTestCase.captureOnCommitCallbacks() as hooks:
                shop.echo.delay_on_commit(1)
                shop.echo.delay_on_commit(2)
            assert [(hook(), shop.received())[1] for hook in hooks] == [[1], [2]]
            raise Rollback

    @pytest.mark.parametrize("is_eager", [False, True])
    def test_overridden_delay_is_called(self, single, is_eager):
        shop, ran = Shop(single.url, task_always_eager=is_eager), []

        class TenantTask(shop.app.Task):
            def delay(self, order):
                return super().delay(f"north/{order}")

        @shop.app.task(base=TenantTask, bind=True, shared=False)
        def invoice(self, order):
            ran.append((self.request.id, order))

        with transaction.atomic():
            result = invoice.delay_on_commit(17)
            assert (ran, len(rows())) == ([], 0 if is_eager else 1)
        ran += [(each.headers["id"], each.decode()[0][0]) for each in shop.messages()]
        assert ran == [(result.id, "north/17")]

    @pytest.mark.parametrize("autospec", [None, True])
    @pytest.mark.parametrize(("method", "args"), [("delay", (2,)), ("apply_async", ((2,), {}))])
    def test_mocked_method_is_called_only_at_commit(self, shop, method, args, autospec):
        with mock.patch.object(shop.echo, method, autospec=autospec) as mocked:
            with suppress(Rollback), transaction.atomic():
                shop.echo.delay_on_commit(1)
                raise Rollback
            with transaction.atomic():
                shop.echo.delay_on_commit(2)
                mocked.assert_not_called()
        mocked.assert_called_once_with(*args)
        assert (shop.received(), rows()) == ([], [])

    def test_mocked_base_class_is_called_only_at_commit(self, shop):
        task = unique(shop.app.task, shared=False)(die)
        with mock.patch("celery.app.task.Task.apply_async") as mocked, transaction.atomic():
            task.delay_on_commit()
            mocked.assert_not_called()
        mocked.assert_called_once()

    @pytest.mark.parametrize("is_test", [True, False])
    def test_plain_replacement_is_a_mock_only_in_django_tests(self, shop, monkeypatch, is_test):
        if is_test:
            monkeypatch.setattr("django.core.mail.outbox", [], raising=False)
        monkeypatch.setattr(shop.echo, "delay", (calls := []).append)
        with transaction.atomic():
            shop.echo.delay_on_commit(1)
            assert calls == ([] if is_test else [1])
        assert calls == [1]

    @pytest.mark.parametrize("protocol", [1, 2])
    def test_task_that_would_bypass_the_outbox_is_rejected(self, orm, single, protocol):
        shop = Shop(single.url, task_protocol=protocol)
        shop.app.producer_or_acquire = lambda _: shop.app.producer_pool.acquire()
        with orm.transaction(), pytest.raises(ConfigError, match="bypass the outbox"):
            shop.echo.delay(1)
        assert (shop.received(), rows()) == ([], [])

    def test_session_with_binds_uses_the_only_or_the_listed_database(self, shop):
        metadata, replica = sql.MetaData(), create_engine("replica")
        orders, reports = (sql.Table(name, metadata) for name in ("orders", "reports"))

        def send_with(binds):
            with Session(binds=binds) as session, session.begin(), outbox(session):
                shop.echo.delay(len(binds))

        send_with({orders: engine})
        with pytest.raises(ConfigError, match="add the result of outbox_table"):
            send_with({orders: engine, reports: replica})
        send_with({orders: engine, reports: replica, outbox_table(metadata): engine})
        assert (shop.received(), rows()) == ([1, 3], [])

    def test_database_error_after_commit_is_only_logged(self, orm, shop, monkeypatch, caplog):
        with monkeypatch.context() as patch, orm.transaction():
            patch.setattr(orm.table, "delete", lambda *_: 1 / 0)
            shop.echo.delay(1)
        assert "leaving tasks for a worker" in caplog.text
        shop.sweep()
        assert (shop.received(), rows()) == ([1], [])

    def test_soft_time_limit_reaches_task(self, shop, monkeypatch):
        def interrupt(*_):
            raise SoftTimeLimitExceeded

        monkeypatch.setattr(DjangoTable, "by_id", interrupt)
        with pytest.raises(SoftTimeLimitExceeded):
            shop.echo.delay_on_commit(1)

    def test_sweeper_leaves_no_connection_in_application_pool(self, shop):
        engine.dispose()
        shop.sweep()
        assert engine.pool.checkedin() == 0

    def test_commit_does_not_wait_for_connection_attempt_of_sweeper(self, monkeypatch):
        monkeypatch.setattr(relay, "COMMIT_TIMEOUT_S", 0.1)
        with socket.create_server(("127.0.0.1", 0)) as silent:
            url = f"raftmq://127.0.0.1:{silent.getsockname()[1]}"
            shop = Shop(url, broker_transport_options={"connect_timeout": 8})
            shop.leave_rows()
            shop.echo.delay_on_commit(1)
            sweep = relay_of(shop.app).sweep

            def connect():
                with suppress(Exception):
                    sweep(DjangoTable("default"), "shop")

            threading.Thread(target=connect, daemon=True).start()
            with silent.accept()[0]:
                relay_of(shop.app)._paused_until, began = 0, time.monotonic()
                shop.echo.delay_on_commit(2)
                assert time.monotonic() - began < 4
        assert len(rows()) == 2

    @pytest.mark.parametrize(
        ("configuration", "words"),
        [
            ({"raftmq_outbox": {"database": []}}, "unknown field"),
            ({"raftmq_outbox": {"databases": "default"}}, "is invalid"),
            ({"raftmq_outbox": {"databases": []}}, "do not sweep"),
            ({"raftmq_outbox": {"databases": ["other", "sqlite:///other.db"]}}, "do not sweep"),
            ({"broker_url": "memory://"}, "needs a raftmq"),
            ({"broker_transport_options": {"connect_timeout": "soon"}}, "connect_timeout"),
        ],
    )
    def test_invalid_option_raises_before_commit(self, orm, single, configuration, words):
        shop = Shop(single.url)
        shop.app.conf.update(configuration)
        with orm.transaction(), pytest.raises(ConfigError, match=words):
            shop.echo.delay(1)
        assert rows() == []

    def test_block_in_errback_follows_its_transaction(self, orm, single):
        shop = Shop(single.url)

        def errback():
            with suppress(KeyError), orm.transaction():
                shop.echo.delay("rolled back")
                raise KeyError
            with orm.transaction():
                shop.echo.delay("committed")

        send_follow_up(shop.app, errback)  # how a worker calls an errback
        assert shop.received() == ["committed"]

    def test_awaitable_send_is_rejected_in_block(self, orm, single):
        shop = Shop(single.url)
        with orm.transaction(), pytest.raises(ConfigError, match="outside the transaction"):
            asyncio.run(send(shop.echo.s(1)))
        assert shop.received() == []

    def test_invalid_database_is_rejected(self, single):
        for database, words in (("eu", "no alias"), (5, "must be"), ("nothing://", "cannot use")):
            with pytest.raises(ConfigError, match=words):
                Sweeper(create_app(single.url, raftmq_outbox={"databases": [database]}))
        for arguments in ({"using": "eu"}, {"session": "default"}, {"session": engine}):
            with pytest.raises(ConfigError):
                outbox(**arguments)


def test_worker_sends_tasks_committed_during_outage(single, tmp_path, monkeypatch):
    shop = Shop(single.url, result_backend=single.url)
    monkeypatch.setattr(relay, "COMMIT_TIMEOUT_S", 0.2)
    single.kill("n1")
    began, results = time.monotonic(), []
    for number in range(10):
        with (DjangoOrm, SqlAlchemyOrm)[number % 2]().transaction():
            results.append(shop.echo.delay(number))
    assert time.monotonic() - began < 4 and len(rows()) == 10
    single.restart("n1")
    with Worker(
        single.url,
        tmp_path,
        pool=os.environ["OUTBOX_POOL"],
        queue=shop.queue,
        application="tests.kombu_transport.outbox.project",
        arguments=("--without-gossip",),
        environment={DATABASES: os.environ[DATABASES]},
    ) as worker:
        single.wait_ready()
        assert [each.get(60) for each in results] == list(range(10))
        # A retry must survive the rollback that its exception causes.
        child = shop.app.tasks["retry_in_block"].delay().get(30)
        assert shop.app.AsyncResult(child).get(30) == "from a task"
        eventually(lambda: not rows(), 30, "the rows to be deleted")
        assert worker.stop() == 0
        assert worker.log().count("Task echo[") == 2 * 11  # received, and succeeded


@pytest.mark.skipif("OUTBOX_OUTAGE_S" not in os.environ, reason="part of the long suite")
def test_running_worker_sends_every_task_after_long_downtime(single, tmp_path, monkeypatch):
    monkeypatch.undo()  # use the real timeouts
    shop, results, slowest = Shop(single.url, result_backend=single.url), [], 0.0
    with Worker(
        single.url,
        tmp_path,
        pool=os.environ["OUTBOX_POOL"],
        queue=shop.queue,
        application="tests.kombu_transport.outbox.project",
        environment={DATABASES: os.environ[DATABASES]},
    ) as worker:
        eventually(lambda: "sends the remaining rows" in worker.log(), 30, "the election")
        assert shop.echo.delay_on_commit("before").get(30) == "before"
        # The acknowledgement follows the result, and losing it would repeat the task.
        eventually(lambda: single.queue(shop.queue).checked_out == 0, 30, "the acknowledgement")
        single.kill("n1")
        end = time.monotonic() + float(os.environ["OUTBOX_OUTAGE_S"])
        while (began := time.monotonic()) < end:
            with (DjangoOrm, SqlAlchemyOrm)[len(results) % 2]().transaction():
                results.append(shop.echo.delay(len(results)))
            slowest = max(slowest, time.monotonic() - began)
            time.sleep(0.5)  # the rate of requests
        assert len(rows()) == len(results) and slowest < 2 * relay.COMMIT_TIMEOUT_S
        single.restart("n1")
        single.wait_ready()
        assert [each.get(120) for each in results] == list(range(len(results)))
        eventually(lambda: not rows(), 30, "the rows to be deleted")
        assert worker.stop() == 0
        assert worker.log().count(" succeeded in ") == 1 + len(results)
