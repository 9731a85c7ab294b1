"""Tests that SQLAlchemy sessions write to the PostgreSQL table that workers sweep."""

import math
import uuid

import pytest
import sqlalchemy as sql
from celery import Celery
from sqlalchemy.orm import Session

from broker.errors import ConfigError
from kombu_transport.outbox import capture, outbox, outbox_table, relay
from kombu_transport.outbox.sweeper import Sweeper
from tests.kombu_transport.lifecycle.backends import postgresql
from tests.kombu_transport.outbox.databases import pgbouncer

pytestmark = pytest.mark.slow

NORTH = "North 100%"
TABLE = outbox_table(sql.MetaData())


def in_schema(engine, schema):
    return engine.execution_options(schema_translate_map={None: schema})


def engine_for(server):
    url = "postgresql+psycopg://{USER}@{HOST}:{PORT}/{NAME}".format(**server)
    return sql.create_engine(url, poolclass=sql.NullPool)


def execute(engine, statement):
    with engine.begin() as connection:
        connection.execute(sql.text(statement))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with postgresql(tmp_path_factory.mktemp("postgresql")) as server:
        yield server


@pytest.fixture
def engine(server):
    """An engine whose database has the table in the public schema and in a tenant's."""
    engine = engine_for(server)
    for schema in ("public", NORTH):
        execute(engine, f'DROP SCHEMA IF EXISTS "{schema}" CASCADE; CREATE SCHEMA "{schema}"')
        TABLE.create(in_schema(engine, schema))
    return engine


@pytest.fixture
def app(single, engine, monkeypatch):
    monkeypatch.setattr(capture, "SWEEP_DELAY_US", 0)
    monkeypatch.setattr(relay, "COMMIT_TIMEOUT_S", 30.0)
    with Celery("shop", broker=single.url, set_as_current=False) as app:
        app.conf.update(raftmq_outbox={"databases": [engine]}, task_default_queue=uuid.uuid4().hex)
        yield app


def commit(app, engine, select_tenant=lambda session: None):
    with Session(engine) as session, session.begin(), outbox(session):
        select_tenant(session)
        app.send_task("ship")


def leave_rows(app):
    relay.relay_of(app)._paused_until = math.inf


def queued(app):
    with app.connection_for_read() as connection:
        queue = app.amqp.queues[app.conf.task_default_queue](connection.default_channel)
        return queue.queue_declare().message_count


def set_search_path(session):
    session.execute(sql.text(f'SET LOCAL search_path TO "{NORTH}"'))


def translate(session):
    session.connection(execution_options={"schema_translate_map": {None: NORTH}})


@pytest.mark.parametrize("tenant_has_table", [True, False])
@pytest.mark.parametrize("is_swept", [False, True])
def test_task_from_tenant_schema_is_sent(app, engine, is_swept, tenant_has_table):
    if not tenant_has_table:
        TABLE.drop(in_schema(engine, NORTH))
    if is_swept:
        leave_rows(app)
    commit(app, engine, set_search_path)
    commit(app, engine, translate)
    commit(app, in_schema(engine, NORTH))
    assert queued(app) == (0 if is_swept else 3)
    Sweeper(app).sweep()
    assert queued(app) == 3


def test_table_only_in_tenant_schema_is_rejected(app, engine):
    TABLE.drop(engine)
    with pytest.raises(ConfigError, match="not only in those of tenants"):
        commit(app, engine, set_search_path)


def test_each_listed_schema_is_swept(app, engine):
    leave_rows(app)
    engines = [engine, in_schema(engine, NORTH)]
    for each in engines:
        app.conf.raftmq_outbox = {"databases": [each]}
        commit(app, each)
    app.conf.raftmq_outbox = {"databases": engines}
    Sweeper(app).sweep()
    assert queued(app) == 2


def test_same_database_name_on_another_server_is_rejected(app, tmp_path):
    with postgresql(tmp_path) as other:
        TABLE.create(engine := engine_for(other))
        with pytest.raises(ConfigError, match="do not sweep"):
            commit(app, engine)


def test_same_server_behind_a_pooler_is_accepted(app, server, tmp_path):
    with pgbouncer(server, tmp_path) as port:
        commit(app, engine_for({**server, "PORT": port}))
    assert queued(app) == 1


def test_rows_in_another_schema_are_reported_with_a_working_statement(app, engine, caplog):
    leave_rows(app)
    app.conf.raftmq_outbox = {"databases": [in_schema(engine, NORTH)]}
    commit(app, engine)
    execute(engine, f'UPDATE "{NORTH}".raftmq_outbox SET due_us = 0')
    app.conf.raftmq_outbox = {"databases": [engine]}
    sweeper = Sweeper(app)
    sweeper.sweep()
    sweeper.sweep()
    (error,) = caplog.messages
    assert queued(app) == 0
    execute(engine, error.partition("send them with: ")[2])
    sweeper.sweep()
    assert queued(app) == 1
