"""Tests that headers and stamps arrive with the types that they have on Redis."""

import json
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker
from hypothesis import given
from hypothesis import strategies as st
from kombu.utils import json as kombu_json

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.client import Client
from broker.protocol import Content, decode_content, encode_content
from broker.tasks.repair.retry_message import build_retry_message
from broker.testing.celery_worker import running_worker
from kombu_transport.message import encode_message, to_content
from kombu_transport.publishing.header_types import TYPES
from tests.kombu_transport.messages import delivered, round_trip
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually
from tests.support.commands import raftmq
from tests.upgrade.earlier import V0_5, MixedVersionCluster, check_out

ORDER = UUID(int=7)
DUE = datetime(2027, 1, 1, 0, 30, tzinfo=ZoneInfo("Asia/Tokyo"))  # still 2026 in UTC
VALUES = {
    "order": ORDER,
    "price": Decimal("1.10"),
    "due": DUE,
    "naive": datetime(2027, 3, 28, 2, 30),
    "day": date(2027, 1, 1),
    "hour": time(2, 30, tzinfo=timezone(timedelta(hours=2))),
    "never": datetime.max.replace(tzinfo=timezone(timedelta(hours=-5))),
    "large": 1 << 70,
    "data": b"\xff",
    "text": str(ORDER),
    "nested": {"ids": (1, ORDER), "odd\udce9": [{"at": DUE}]},
}


@dataclass
class Money:
    amount: Decimal


class Invoice:
    def __json__(self):
        return {"id": ORDER}


@pytest.fixture
def money(monkeypatch):
    for table in ("_encoders", "_decoders"):
        monkeypatch.setattr(kombu_json, table, dict(getattr(kombu_json, table)))
    kombu_json.register_type(Money, "money", lambda each: [each.amount], lambda got: Money(*got))
    return Money(Decimal("9.90"))


def through_json(headers):
    return kombu_json.loads(kombu_json.dumps(headers))


def payload_of(headers):
    return encode_message(to_content(b"", 0, None, None, headers, None))[2]


ZONES = st.none() | st.timezones()
LEAVES = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.text(), st.binary(), st.uuids(), st.dates()),
    *(st.floats(), st.decimals(), st.times(), st.datetimes(timezones=ZONES)),
)


@given(st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner)))
def test_header_arrives_as_through_kombus_json(value):
    assert repr(round_trip("x", {"h": value}).headers) == repr(through_json({"h": value}))


def test_application_types_arrive_as_through_kombus_json(money):
    headers = {**VALUES, "total": [money], "invoice": Invoice()}
    sent = repr(headers)
    assert repr(round_trip("x", headers, stamp=money).headers) == repr(through_json(headers))
    assert repr(headers) == sent


def test_type_that_the_receiver_has_not_registered_is_a_decoding_error(money):
    payload = payload_of({"total": money})
    del kombu_json._decoders["money"]
    assert [kind for kind, *_ in delivered(payload).errors] == [ValueError]


def test_values_that_redis_rejects_are_converted_as_documented():
    sent = {"wait": timedelta(days=1, seconds=5), "tags": {"a"}}
    assert round_trip("x", sent).headers == {"wait": "P1DT5S", "tags": ["a"]}


def test_identifiers_arrive_as_the_broker_sees_them():
    names = ("id", "root_id", "parent_id", "group", "x-key", "x-deduplication-id")
    assert round_trip("x", dict.fromkeys(names, ORDER)).headers == dict.fromkeys(names, str(ORDER))


def test_ordinary_task_gets_no_property():
    headers = Celery(set_as_current=False).amqp.as_task_v2("id", "add", countdown=1).headers
    assert TYPES not in decode_content(payload_of(headers)).properties


@pytest.mark.parametrize(
    "types",
    [
        7,
        {"gone": "uuid"},
        *({"h": each} for each in ("uuid", 1.0, {}, [[9, "int"], [0, "int"], 3])),
    ],
)
@pytest.mark.parametrize("value", ["masked", ["masked"], None])
def test_header_that_does_not_fit_its_description_is_unchanged(types, value):
    message = delivered(encode_content(Content({TYPES: types}, {"h": value}, b"")))
    assert (message.headers, message.errors) == ({"h": value}, ())


def test_operators_retry_keeps_the_types():
    old = decode_content(payload_of({"task": "add", "id": "old", "order": ORDER}))
    assert delivered(encode_content(build_retry_message(old, "new"))).headers["order"] == ORDER


def seen_by_task(url, run_worker):
    """Return the headers and stamps that a task sees in its first run and in its retry."""
    seen = []
    with Celery(broker=url, set_as_current=False) as app:

        @app.task(bind=True, name="record_headers", shared=False)
        def record_headers(self):
            own = {name: self.request.headers[name] for name in VALUES}
            seen.append(repr((own, self.request.stamps["batch"], self.request.stamps["since"])))
            if not self.request.retries:
                raise self.retry(countdown=0)

        with run_worker(app):
            record_headers.s().stamp(batch=ORDER, since=DUE).apply_async(headers=dict(VALUES))
            eventually(lambda: len(seen) == 2, 60, "the retry")
    return seen


@pytest.mark.slow
@pytest.mark.skipif(not redis_is_installed(), reason="needs Redis")
def test_task_sees_the_same_headers_and_stamps_as_on_redis(single, tmp_path):
    with redis_server(tmp_path / "redis", durable=False) as url:
        expected = seen_by_task(url, lambda app: start_worker(app, perform_ping_check=False))
    assert repr(ORDER) in expected[0]
    assert seen_by_task(single.url, running_worker) == expected


@pytest.mark.slow
def test_command_and_api_show_typed_headers(single, tmp_path, money):
    with Celery(broker=single.url, set_as_current=False) as app:
        app.send_task("any", queue="shown", headers={**VALUES, "total": money})
    shown = raftmq("queue", "peek", "shown", "--json", "--url", single.url, cwd=tmp_path).stdout
    status, served = single.nodes[0].http("/queues/%2F/shown/messages")
    assert status == 200
    for text in (shown, served.decode()):
        assert json.loads(text)
        assert all(each in text for each in (str(ORDER), "1.10", "9.90", "2026-12-31T15:30"))


OLD_APPLICATION = """
import os
from celery import Celery
app = Celery(broker=os.environ["RAFTMQ_TEST_URL"])
@app.task(bind=True, name="record_headers")
def record_headers(self, path):
    with open(path, "w") as file:
        print(repr(self.request.order), self.request.due.isoformat(), file=file)
"""


@pytest.mark.long
def test_release_0_5_carries_and_runs_typed_headers(tmp_path):
    code, log = check_out(tmp_path / "release", V0_5), tmp_path / "log"
    (code / "old_app.py").write_text(OLD_APPLICATION)
    with MixedVersionCluster(tmp_path / "cluster", code, nodes=1) as cluster:
        cluster.wait_settled()
        with Celery(broker=cluster.url, set_as_current=False) as app, Client(cluster.url) as client:
            client.declare_queue("dead")
            client.set_policy(
                "expiry",
                "first",
                {"message-ttl": 1, "dead-letter-exchange": "", "dead-letter-routing-key": "dead"},
            )
            app.send_task("record_headers", queue="first", headers=dict(VALUES))
            app.send_task("record_headers", [str(log)], headers=dict(VALUES))
            with app.connection_for_read() as connection:
                get = connection.default_channel.basic_get
                headers = eventually(lambda: get("dead", no_ack=True), 30, "the expiry").headers
        assert repr({name: headers[name] for name in VALUES}) == repr(through_json(VALUES))
        old = {"application": "old_app", "cwd": code, "environment": {"PYTHONPATH": str(code)}}
        with Worker(cluster.url, tmp_path, pool="gevent", **old):
            eventually(lambda: lines_of(log), 60, "the run")
    assert lines_of(log) == [[repr(str(ORDER)), "2026-12-31T15:30:00+00:00"]]
