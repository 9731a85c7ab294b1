"""A Celery application with an outbox in Django and in SQLAlchemy. Importing it configures Django.

Django uses the databases "default" and "other". Its router reads from "replica", which stays empty
like a replica that lags. SQLAlchemy uses "other", where it shares the table with Django.
"""

import json
import os
from typing import Any

import django
import sqlalchemy as sql
from celery import Celery
from django.conf import settings
from django.db import transaction

from kombu_transport.outbox import outbox
from tests.kombu_transport.outbox.databases import DATABASES
from tests.support.celery_app import URL


class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "default"


settings.configure(
    INSTALLED_APPS=["raftmq.outbox"],
    DATABASES=json.loads(os.environ[DATABASES]),
    DATABASE_ROUTERS=[ReplicaRouter()],
)
django.setup()


def create_engine(alias: str) -> sql.Engine:
    database = settings.DATABASES[alias]
    if "sqlite" in database["ENGINE"]:
        engine = sql.create_engine(f"sqlite:///{database['NAME']}")
        # The driver would not start a transaction before a savepoint.
        sql.event.listen(engine, "savepoint", _begin)
        return engine
    url = "postgresql+psycopg://{USER}@{HOST}:{PORT}/{NAME}".format(**database)
    # PgBouncer supports prepared statements only since 1.21.
    return sql.create_engine(url, connect_args={"prepare_threshold": None})


def _begin(connection, name):
    if not connection.connection.driver_connection.in_transaction:
        connection.exec_driver_sql("BEGIN")


engine = create_engine("other")


def create_app(url: str | None, **configuration: Any) -> Celery:
    app = Celery("shop", broker=url, task_cls="celery.contrib.django.task:DjangoTask")
    app.conf.update({"raftmq_outbox": {"databases": ["default", engine]}, **configuration})

    @app.task(name="echo", shared=False)
    def echo(value):
        return value

    @app.task(name="retry_in_block", bind=True, shared=False)
    def retry_in_block(self):
        with transaction.atomic(), outbox():
            if not self.request.retries:
                raise self.retry(countdown=0)
            queue = self.request.delivery_info["routing_key"]
            return echo.apply_async(["from a task"], queue=queue).id

    return app


app = create_app(os.environ.get(URL), result_backend=os.environ.get(URL))
