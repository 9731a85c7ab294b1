"""Tests that OpenTelemetry traces follow a message from producer to consumer."""

import subprocess
import sys

import pytest

from tests.support.cluster import Cluster

PROGRAM = """
import sys
from kombu import Connection, Consumer, Exchange, Queue
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

seen = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(seen))
trace.set_tracer_provider(provider)
with Connection(sys.argv[1]) as connection:
    queue = Queue("traced")
    got = []
    with trace.get_tracer("shop").start_as_current_span("buy"):
        connection.Producer().publish({}, routing_key="traced", declare=[queue], headers={"a": "b"})
    def take(body, message):
        got.append(message.headers)
        message.ack()
    with connection.Consumer([queue], callbacks=[take]):
        connection.drain_events(timeout=10)
    for name, kind in (("celeryev", "topic"), ("celery.pidbox", "fanout")):
        exchange = Exchange(name, kind, durable=kind == "topic")
        queue = Queue("", exchange, routing_key="#", exclusive=True)
        with connection.Consumer([queue], callbacks=[take]):
            connection.Producer(exchange=exchange).publish({}, routing_key="worker.heartbeat")
            connection.drain_events(timeout=10)
    assert len(got) == 3
    first_spans = seen.get_finished_spans()
    seen.clear()
    parent = "00-" + "ab" * 16 + "-" + "cd" * 8 + "-01"
    for headers in ({"traceparent": parent, "task": "pay", "id": "t1"}, {"traceparent": 7}):
        connection.Producer().publish({}, routing_key="traced", headers=headers)
        with connection.Consumer([Queue("traced")], callbacks=[take]):
            connection.drain_events(timeout=10)
    try:
        connection.Producer().publish({}, exchange="missing", message_id="m1")
    except connection.channel_errors:
        pass
linked, child, _, _, failed = seen.get_finished_spans()
assert got[3]["traceparent"] == parent
assert [link.context.span_id for link in linked.links] == [int("cd" * 8, 16)]
assert child.parent.span_id == int("cd" * 8, 16)
assert got[4]["traceparent"].startswith("00-")
for span, id in ((linked, "t1"), (child, "t1"), (failed, "m1")):
    assert span.attributes["messaging.message.id"] == id
    host, port = span.attributes["server.address"], span.attributes["server.port"]
    assert f"{host}:{port}" == sys.argv[2]
assert failed.attributes["error.type"] == "amqp.exceptions.NotFound"
assert "error.type" not in linked.attributes
publish, buy, process = first_spans
print([span.name for span in (publish, buy, process)])
assert got[0]["a"] == "b" and "traceparent" in got[0]
assert publish.parent.span_id == buy.context.span_id
assert process.parent.span_id == publish.context.span_id
assert len({span.context.trace_id for span in (publish, buy, process)}) == 1
assert dict(process.attributes)["messaging.destination.name"] == "traced"
assert publish.attributes["messaging.operation.type"] == "send"
assert process.attributes["messaging.operation.type"] == "process"
"""


@pytest.mark.slow
def test_trace_context_propagates_with_message(single: Cluster) -> None:
    pytest.importorskip("opentelemetry.sdk")
    command = [sys.executable, "-c", PROGRAM, single.url, single.nodes[0].address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout == "['publish traced', 'buy', 'process traced']\n"


WITHOUT_PROVIDER = """
import sys
from kombu import Connection, Queue
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

parent = "00-" + "ab" * 16 + "-" + "cd" * 8 + "-01"
with Connection(sys.argv[1]) as connection:
    producer, passed_on = connection.Producer(), []
    def forward(body, message):
        producer.publish({}, routing_key="second")
    def note(body, message):
        passed_on.append(message.headers.get("traceparent"))
    def send(headers):
        producer.publish({}, routing_key="first", headers=headers)
        count = len(passed_on)
        while len(passed_on) == count:
            connection.drain_events(timeout=10)
    first = connection.Consumer([Queue("first")], callbacks=[forward], no_ack=True)
    second = connection.Consumer([Queue("second")], callbacks=[note], no_ack=True)
    with first, second:
        send({})
        send({"traceparent": parent})
        trace.set_tracer_provider(TracerProvider())
        send({})
assert passed_on[:2] == [None, parent], passed_on
assert passed_on[2].startswith("00-")
"""


@pytest.mark.slow
def test_context_is_forwarded_unchanged_until_provider_is_set(single: Cluster) -> None:
    pytest.importorskip("opentelemetry.sdk")
    command = [sys.executable, "-c", WITHOUT_PROVIDER, single.url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


GROUP = """
import sys
from celery import Celery, group
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

provider, seen = TracerProvider(), InMemorySpanExporter()
provider.add_span_processor(SimpleSpanProcessor(seen))
trace.set_tracer_provider(provider)
app = Celery(broker=sys.argv[1])
result = group([app.signature("pay", queue="traced-group")] * 2).delay()
ids = [span.attributes.get("messaging.message.id") for span in seen.get_finished_spans()]
assert ids == [each.id for each in result.results], ids
"""


@pytest.mark.slow
def test_each_task_of_a_group_has_one_span(single: Cluster) -> None:
    pytest.importorskip("opentelemetry.sdk")
    subprocess.run([sys.executable, "-c", GROUP, single.url], check=True, timeout=60)
