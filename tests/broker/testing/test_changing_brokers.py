"""Tests for pointing one application at several test brokers in turn, as the fixtures do."""

import uuid

import sqlalchemy
from celery import Celery
from sqlalchemy.orm import Session

from broker.client import Client
from broker.testing.celery_worker import use_test_broker
from kombu_transport import app_cache, schedules
from kombu_transport.outbox import outbox, outbox_table


def queued(url):
    with Client(url) as client:
        return client.declare_queue("celery", passive=True).messages


def test_outbox_and_schedules_follow_the_current_test_broker(raftmq_url, tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    outbox_table(sqlalchemy.MetaData()).create(engine)
    app = Celery("shop", set_as_current=False)
    app.conf.raftmq_outbox = {"databases": [engine]}
    urls = [raftmq_url, f"{raftmq_url}-{uuid.uuid4().hex}"]
    for url in urls:
        with use_test_broker(app, url):
            assert schedules(app).set("report", 60, "shop.report")
            with Session(engine) as session, session.begin(), outbox(session):
                app.send_task("shop.ship")
    engine.dispose()
    assert [queued(url) for url in urls] == [1, 1]


def test_same_test_broker_can_be_used_twice(raftmq_url):
    app = Celery("shop", set_as_current=False)
    for _ in range(2):
        with use_test_broker(app, raftmq_url):
            app.send_task("shop.ship")
    assert queued(raftmq_url) == 2


def test_app_cache_follows_the_current_test_broker(raftmq_url):
    app = Celery("shop", set_as_current=False)
    prices = app_cache(app, "prices")
    for price, url in enumerate([raftmq_url, f"{raftmq_url}-{uuid.uuid4().hex}"]):
        with use_test_broker(app, url), Client(url) as client:
            assert prices.get_or_compute("tea", lambda price=price: price) == price
            assert prices.get("tea") == client.cache("prices").get("tea") == price
