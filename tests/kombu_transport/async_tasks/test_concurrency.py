"""Tests of what the concurrent async tasks of one worker share, and what each keeps to itself."""

import re
import threading
import uuid
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from celery import chord
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded

from tests.kombu_transport.async_tasks.deployment import WAIT_S, Deployment
from tests.kombu_transport.lifecycle.backends import postgresql
from tests.support.cluster import eventually

psycopg = pytest.importorskip("psycopg")

pytestmark = pytest.mark.slow

SLOTS = 200
CONNECTIONS = 5
QUERIES = 8
"""The slots that a `Deployment` gives its worker."""

PARENTS = {
    "first": [None],
    "first-delayed": ["first"],
    "first-sent": ["first"],
    "left": ["first"],
    "right": ["first"],
    "body": ["left", "right"],
}
"""The steps of a workflow, and those that may have sent each."""


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    with postgresql(tmp_path_factory.mktemp("postgresql")) as database:
        yield database


def url_of(database):
    return "postgresql://{USER}@{HOST}:{PORT}/{NAME}".format(**database)


@pytest.fixture
def sql(database):
    with psycopg.connect(url_of(database), autocommit=True) as connection:
        yield connection.execute


class PortHandler(BaseHTTPRequestHandler):
    """Responds with the client's port, which identifies its connection."""

    protocol_version, wbufsize = "HTTP/1.1", -1

    def do_GET(self):
        body = str(self.client_address[1]).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), PortHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def send_workflow(app, flow):
    """Only the first step is given a tenant, a fairness key and a trace."""

    def step(name, **kwargs):
        id = f"{flow}-{name}"
        return app.signature("step", (id,), kwargs, task_id=id, immutable=True)

    trace = f"00-{flow}-{flow[:16]}-01"
    headers = {"raftmq_scope": f"tenant-{flow}", "x-key": f"key-{flow}", "traceparent": trace}
    first = step("first", is_first=True).set(headers=headers)
    (first | chord([step("left"), step("right")], step("body"), app=app)).delay()


def possible_contexts(id, attempt):
    flow, name = id.split("-", 1)
    own = {"id": id, "current": id, "span": id, "root": f"{flow}-first"}
    inherited = {"tenant": f"tenant-{flow}", "key": f"key-{flow}", "trace": flow}
    parents = [name] if attempt else PARENTS[name]  # Celery's choice for a retry without a parent
    return [{**own, **inherited, "parent": each and f"{flow}-{each}"} for each in parents]


def test_200_tasks_share_pools_and_keep_their_contexts(single, tmp_path, database, sql, server):
    """No first step passes its barrier before all 200 have reached it, and likewise its retry."""
    for module in ("asyncpg", "httpx", "opentelemetry.sdk"):
        pytest.importorskip(module)
    sql("DROP TABLE IF EXISTS runs")
    sql("CREATE TABLE runs (id text, attempt int, seen json, port int, pid int)")
    flows = [uuid.uuid4().hex for _ in range(SLOTS)]
    expected = [(f"{flow}-{name}", 0) for flow in flows for name in PARENTS]
    expected += [(f"{flow}-first", 1) for flow in flows]
    settings = {"database": url_of(database), "server": server, "connections": CONNECTIONS}
    with Deployment(single.url, tmp_path, "shared_app") as deployment:
        arguments = "threads", f"--concurrency={SLOTS}"
        worker = deployment.worker(*arguments, slots=SLOTS, **settings)
        for flow in flows:
            send_workflow(deployment.app, flow)
        worker.wait_ready()
        count = "SELECT count(*) FROM runs"
        eventually(lambda: sql(count).fetchone()[0] >= len(expected), 4 * WAIT_S, "all runs")

    ids, attempts, seen, ports, pids = zip(*sql("SELECT * FROM runs"), strict=True)
    assert sorted(zip(ids, attempts, strict=True)) == sorted(expected)
    for id, attempt, contexts in zip(ids, attempts, seen, strict=True):
        assert contexts == [contexts[0]] * 4
        assert contexts[0] in possible_contexts(id, attempt)
    logged = re.findall(r"step\[(\S+)\]: (?:body|child) of (\S+)", worker.log())
    assert sorted(logged) == sorted([(id, id) for id in ids] * 2)
    assert len(set(ports)) <= CONNECTIONS and len(set(pids)) <= CONNECTIONS


@pytest.fixture(scope="module")
def django(single, database, tmp_path_factory):
    pytest.importorskip("django")
    named = {**database, "OPTIONS": {"application_name": "django"}}
    with Deployment(single.url, tmp_path_factory.mktemp("django"), "django_app") as deployment:
        deployment.worker("threads", database=named).wait_ready()
        yield deployment


def wait_for_connections(sql, expected):
    """Wait until Django's connections are waiting for exactly these events."""
    query = "SELECT wait_event FROM pg_stat_activity WHERE application_name = 'django'"
    eventually(lambda: [event for (event,) in sql(query)] == expected, WAIT_S, str(expected))


def test_django_queries_run_in_parallel_on_their_tasks_connections(django, sql):
    sql("SELECT pg_advisory_lock(1)")
    results = [django.app.send_task("query") for _ in range(QUERIES)]
    wait_for_connections(sql, ["advisory"] * QUERIES)
    sql("SELECT pg_advisory_unlock(1)")
    before, after = zip(*(each.get(WAIT_S) for each in results), strict=True)
    assert before == after and len(set(before)) == QUERIES
    wait_for_connections(sql, [])


@pytest.mark.parametrize("event", ["advisory", "ClientRead"], ids=["in a query", "between queries"])
def test_django_connections_are_closed_after_soft_limits(django, sql, event):
    sql("SELECT pg_advisory_lock(1)")
    hangs = event == "ClientRead"
    results = [django.app.send_task("query", [hangs], soft_time_limit=1) for _ in range(QUERIES)]
    for result in results:
        django.wait_for(result.id, "cleaned")
    sql("SELECT pg_advisory_unlock(1)")
    for result in results:
        with pytest.raises(SoftTimeLimitExceeded):
            result.get(WAIT_S)
    wait_for_connections(sql, [])


def test_hard_limit_ends_a_query_and_no_later_task_gets_its_connection(single, tmp_path, database):
    pytest.importorskip("django")
    with Deployment(single.url, tmp_path, "django_app") as deployment:
        deployment.worker("threads", database={**database, "CONN_MAX_AGE": 600}).wait_ready()
        send = partial(deployment.app.send_task, "sleep in thread")
        for result in [send([120, is_in_c], time_limit=0.5) for is_in_c in (False, True)]:
            with pytest.raises(TimeLimitExceeded):
                result.get(WAIT_S)
            deployment.wait_for(result.id, "returned")
        assert [each.get(WAIT_S) for each in [send([0.2]), send([0.2])]] == [None, None]
