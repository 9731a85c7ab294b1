"""Tests for the HTTP routes and metrics, using a fake engine."""

import json
import os
import re
from dataclasses import fields
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker.core.cluster.counters import Counters
from broker.core.cluster.members.changes import ChangeResponse
from broker.core.sessions.combined_status import GatheredStatus, NodeReport
from broker.errors import Code
from broker.http import node_handlers
from broker.http.overview import ClusterHandlers
from broker.http.routes import routes
from broker.services.queues.metrics import QueueCounts
from broker.wire.access import Role
from broker.wire.keys import KeyCount
from broker.wire.limit_usage import LimitUsage
from broker.wire.pressure import Gauge
from broker.wire.queues import Reason
from broker.wire.set_aside import SetAsideCount
from broker.wire.status import (
    RebuildStatus,
    ShardMove,
    ShardTasks,
    Signs,
    TaskStatus,
    decode_cluster,
    decode_status,
    encode_status,
)
from broker.wire.tasks import GoneWorker
from tests.broker.http.fake_engine import CLUSTER, STATUS, FakeChanges, View, ask, scrape


def test_node_without_quorum_is_healthy_but_not_ready() -> None:
    view = View(state=(False, "shard 0 has no leader"))
    assert ask(view, "/health")[0] == 200
    status, kind, body = ask(view, "/ready")
    assert (status, kind) == (503, "application/json")
    assert json.loads(body) == {"ready": False, "reason": "shard 0 has no leader"}


def test_ready_node_returns_200() -> None:
    assert ask(View(), "/ready")[0] == 200


def test_status_round_trips_through_json() -> None:
    _, kind, body = ask(View(), "/status")
    assert kind == "application/json"
    assert decode_status(body) == msgspec.structs.replace(STATUS, pid=os.getpid())
    assert decode_status(encode_status(STATUS)) == STATUS
    with pytest.raises(msgspec.DecodeError):
        decode_status(b"{}")


@pytest.mark.parametrize(
    ("method", "path", "code"), [("GET", "/nowhere", 404), ("POST", "/status", 405)]
)
def test_errors_are_json(method: str, path: str, code: int) -> None:
    status, kind, body = ask(View(), path, method)
    assert (status, kind) == (code, "application/json")
    assert path in json.loads(body)["error"]


def test_index_lists_all_routes() -> None:
    code, kind, body = ask(View(), "/")
    assert (code, kind) == (200, "application/json")
    paths = json.loads(body)["paths"]
    assert {"GET /status", "GET /cluster/limits", "POST /cluster/limits"} <= set(paths)


def test_internal_error_does_not_leak_details() -> None:
    class Broken(View):
        def readiness(self) -> tuple[bool, str]:
            raise RuntimeError("secret")

    status, kind, body = ask(Broken(), "/ready")
    assert (status, kind) == (500, "application/json")
    assert b"secret" not in body


def test_every_counter_is_exported_as_metric() -> None:
    view = View()
    apart = (
        "dead_lettered",
        "services",
        "certificate_left_s",
        "expiring_ca",
        "disk_free",
        "store_free",
    )
    apart += ("failed_jobs", "diverged_shards", "trusted_cas")
    plain = [name.name for name in fields(Counters) if name.name not in apart]
    for number, name in enumerate(plain, start=1):
        setattr(view.counters, name, number)
    view.counters.of(QueueCounts).count_arrived(Reason.REJECTED)
    seen = scrape(view)
    for number, name in enumerate(plain, start=1):
        assert seen[f"raftmq_{name}_total", frozenset()] == number
    for reason, count in (("rejected", 1), ("expired", 0)):
        assert seen["raftmq_dead_lettered_total", frozenset({("reason", reason)})] == count


def test_raft_queue_and_session_gauges_are_exported() -> None:
    seen = scrape(View())
    queue = {("vhost", "/"), ("queue", 'odd "name"\n')}
    assert seen["raftmq_queue_messages", frozenset(queue | {("state", "ready")})] == 4
    assert seen["raftmq_queue_messages", frozenset(queue | {("state", "checked_out")})] == 2
    for state, count in (("scheduled", 7), ("parked", 3), ("departing", 1)):
        assert seen["raftmq_queue_messages", frozenset(queue | {("state", state)})] == count
    assert seen["raftmq_queue_oldest_message_age_seconds", frozenset(queue)] == 12.5
    rate = "raftmq_queue_messages_per_second"
    assert seen[rate, frozenset(queue | {("what", "deliver")})] == 99.5
    assert seen["raftmq_raft_is_leader", frozenset({("shard", "0")})] == 1
    assert seen["raftmq_departures", frozenset({("shard", "1")})] == 6
    assert seen["raftmq_raft_is_leader", frozenset({("shard", "1")})] == 0
    assert seen["raftmq_raft_has_leader", frozenset({("shard", "1")})] == 0
    assert seen["raftmq_raft_applied_index", frozenset({("shard", "0")})] == 8
    assert seen["raftmq_sessions", frozenset({("state", "connected")})] == 1
    assert seen["raftmq_peer_connected", frozenset({("peer", "n2")})] == 1


@pytest.mark.parametrize(
    "page",
    ["deploy/alerts.yml", "deploy/monitoring/dashboard.json", "docs/operations/monitoring.md"],
)
def test_metrics_used_in_alerts_dashboard_and_docs_exist(page: str) -> None:
    text = (Path(__file__).parents[3] / page).read_text()
    places = re.findall(r"`raftmq_\w+|^ +\"?expr\"?: [^|]+", text, re.MULTILINE)
    wanted = set(re.findall(r"\braftmq_\w+", " ".join(places)))
    shards = [msgspec.structs.replace(shard, in_service=True) for shard in STATUS.shards]
    memory = Gauge(resource="memory", capacity=8, free=4, reserve=2)
    near = [LimitUsage("a", 1, 1)]
    signs = Signs(files_open=5, files_max=10, resources=[memory], full_in_s=1.0, limits=near)
    keys = {"keys": 1, "largest_keys": [KeyCount("acme", 1, 0)]}
    keys |= {"near_limits": near, "failed_growth": 1}
    pauses = {"settings": {"paused": True}, "set_aside": [SetAsideCount("pay", "paused", 1)]}
    queues = [msgspec.structs.replace(STATUS.queues[0], **pauses, **keys)]
    gone = GoneWorker(worker="w1", host="web1", pid="7", vhost="/", session=1, since_ms=0)
    task = TaskStatus(vhost="/", task="pay", states={"success": 1})
    tasks = {1: ShardTasks(now_ms=0, tasks=[task], workers=[gone])}
    shown = msgspec.structs.replace(
        STATUS, shards=shards, signs=signs, queues=queues, limits={"a": 1}, tasks=tasks
    )
    hung = {"hung": [{"task_id": "1", "task": "pay", "ran_s": 60}]}
    info = hung | {"missing": {"safe deploys": ["consumer:on_unknown_task"]}}
    sessions = [msgspec.structs.replace(STATUS.sessions[0], info=info)]
    rebuilds = [RebuildStatus(node="n2")]
    view = View(shown=msgspec.structs.replace(shown, sessions=sessions, rebuilds=rebuilds))
    view.counters.certificate_left_s, view.counters.disk_free = 86_400.0, 0.5
    view.counters.store_free = 0.5
    seen = {name.removesuffix("_bucket") for name, _ in scrape(view)}
    assert len(wanted) > 5
    assert wanted <= seen


def test_queues_beyond_metrics_limit_are_only_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.services.queues.metrics.QUEUES_MAX", 2)
    queues = [
        msgspec.structs.replace(STATUS.queues[0], name=f"q{n}", ready=n, checked_out=0)
        for n in range(5)
    ]
    seen = scrape(View(shown=msgspec.structs.replace(STATUS, queues=queues)))
    ready = ("state", "ready")
    depths = [
        v for (name, of), v in seen.items() if name == "raftmq_queue_messages" and ready in of
    ]
    assert sorted(depths) == [3, 4]
    assert seen["raftmq_queues_without_series", frozenset()] == 3
    assert seen["raftmq_queues", frozenset()] == 5


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_request_body_must_be_utf_8(encoding: str) -> None:
    body = '{"queues_max": 5}\r\n'.encode(encoding)
    status, _, answer = ask(View(), "/cluster/limits", "POST", body)
    if encoding == "utf-8-sig":
        assert status == 200
    else:
        assert status == 400 and "UTF-8" in json.loads(answer)["error"]


def test_response_to_limit_change_is_sent_after_change_is_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node_handlers, "LIMITS_POLL_S", 0.001)
    view = View(deaf=1)
    assert json.loads(ask(view, "/cluster/limits")[2]) == {"queues_max": 2, "bindings_max": 3}
    status, _, body = ask(view, "/cluster/limits", "POST", b'{"queues_max": 5}')
    assert (status, json.loads(body)) == (200, {"queues_max": 5, "bindings_max": 3})


@pytest.mark.parametrize(
    ("body", "named"),
    [
        (b"5", "an object that maps limit names"),
        (b"", "an object that maps limit names"),
        (b'{"bindings_max": 5, "queues_max": "5"}', "queues_max: "),
        (b'{"shards": 5}', "no such limit"),
    ],
)
def test_error_names_invalid_limit(body: bytes, named: str) -> None:
    view = View()
    status, _, answer = ask(view, "/cluster/limits", "POST", body)
    assert status == 400
    assert named in json.loads(answer)["error"]
    assert view.in_force == View().in_force


def test_unapplied_limit_change_returns_503(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_handlers, "CHANGE_S", 0.1)
    status, _, answer = ask(View(deaf=99), "/cluster/limits", "POST", b'{"queues_max": 5}')
    assert status == 503
    assert "leader" in json.loads(answer)["error"]


def test_rebalance_plan_includes_sizes_reported_by_leaders(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    moves = [ShardMove(shard=number, comes=["n4"], goes=["n1"]) for number in (2, 5)]
    monkeypatch.setattr(View, "members", lambda _: msgspec.structs.replace(CLUSTER, uneven=moves))
    known = NodeReport(sizes={2: 700})
    monkeypatch.setattr(
        View,
        "gather",
        lambda self, what, then: then(GatheredStatus(lambda: self.shown, known)),
    )
    told = json.loads(ask(View(), "/cluster/rebalance")[2])
    assert [(move["shard"], move["bytes"]) for move in told] == [(2, 700), (5, None)]


def test_member_list_round_trips_through_json() -> None:
    status, kind, body = ask(View(), "/cluster/members")
    assert (status, kind) == (200, "application/json")
    assert decode_cluster(body) == CLUSTER


@pytest.mark.parametrize(
    ("kind", "body", "wish"),
    [
        ("add", b'{"node": "n4", "address": "[::1]:7651"}', ("add", "n4", "::1", 7651)),
        ("promote", b'{"node": "n4"}', ("promote", "n4", "", 0)),
        ("remove", b'{"node": "n4"}', ("remove", "n4", "", 0)),
        ("drain", b'{"node": "n4"}', ("drain", "n4", "", 0, ())),
        ("transfer", b'{"node": "n4", "shards": [3]}', ("transfer", "n4", "", 0, (3,))),
        ("rebalance", b"{}", ("rebalance", "", "", 0, ())),
    ],
)
def test_membership_change_is_polled_until_answered(
    kind: str, body: bytes, wish: tuple[Any, ...]
) -> None:
    view = View(operator=FakeChanges(deaf=2))
    status, _, answer = ask(view, f"/cluster/{kind}", "POST", body)
    assert (status, json.loads(answer)) == (200, {"done": "so it is"})
    assert view.operator.wishes == [wish]
    assert view.operator.ended == [1]


@pytest.mark.parametrize(
    ("code", "status"),
    [(Code.PRECONDITION_FAILED, 409), (Code.NOT_FOUND, 404), (Code.INVALID_ARGUMENT, 400)],
)
def test_rejected_membership_change_maps_to_http_status(code: Code, status: int) -> None:
    view = View(operator=FakeChanges(ChangeResponse(code, "start n3 first")))
    answered, _, body = ask(view, "/cluster/remove", "POST", b'{"node": "n2"}')
    assert (answered, json.loads(body)) == (status, {"error": "start n3 first"})


def test_unanswered_membership_change_reports_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node_handlers, "MEMBERS_S", 0.3)
    view = View(operator=FakeChanges(deaf=99))
    status, _, body = ask(view, "/cluster/remove", "POST", b'{"node": "n2"}')
    assert status == 503
    assert b"check /cluster/members" in body
    assert view.operator.ended == [1]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/cluster/add", b'{"node": "n4"}'),
        ("/cluster/add", b'{"node": "n4", "address": "nowhere"}'),
        ("/cluster/add", b'{"node": "n4", "address": "h:70000"}'),
        ("/cluster/remove", b'{"node": "n4", "address": "h:1"}'),
        ("/cluster/remove", b'{"node": 4}'),
        ("/cluster/remove", b'{"name": "n4"}'),
        ("/cluster/promote", b"n4"),
        ("/cluster/drain", b"{}"),
        ("/cluster/drain", b'{"node": "n4", "shards": [1]}'),
        ("/cluster/transfer", b'{"node": "n4", "shards": [-1]}'),
        ("/cluster/rebalance", b'{"node": "n4"}'),
    ],
)
def test_invalid_membership_request_is_rejected_before_submission(path: str, body: bytes) -> None:
    view = View()
    assert ask(view, path, "POST", body)[0] == 400
    assert view.operator.wishes == []


def test_post_requires_json_of_limited_size() -> None:
    """A cross-site HTML form must not be able to change the cluster."""
    view, body = View(), b'{"node": "n2"}'
    assert ask(view, "/cluster/remove", "POST", body, "text/plain")[0] == 415
    form = "application/x-www-form-urlencoded"
    assert ask(view, "/cluster/limits", "POST", b'{"queues_max": 5}', form)[0] == 415
    assert ask(view, "/cluster/remove", "POST", b'{"node": "' + b"n" * (1 << 17) + b'"}')[0] == 413
    assert view.operator.wishes == []


def test_every_route_requires_appropriate_role() -> None:
    """Only the listed routes are public, and the monitor role cannot make changes."""
    table = routes(node_handlers.NodeHandlers(View()), ClusterHandlers(View()))
    opened = {route.path for route in table if route.role is None}
    assert opened == {"/health", "/ready", "/login", "/logout"}
    assert all(isinstance(route.role, Role) for route in table if route.role is not None)
    changing = [route for route in table if route.method != "GET" and route.path not in opened]
    assert [route.path for route in changing if (route.role or 0) < Role.APP] == []
    of_nodes = [route for route in changing if route.is_node_level]
    assert {route.role for route in of_nodes} == {Role.ADMIN}


def test_every_request_field_has_json_schema_type() -> None:
    table = routes(node_handlers.NodeHandlers(View()), ClusterHandlers(View()))
    types = [field.type for route in table for field in (route.query or {}).values()]
    bodies = [route.body.type for route in table if route.body is not None]
    schemas, _ = msgspec.json.schema_components([*types, *bodies])
    assert {"type": "integer", "minimum": 1, "maximum": 1000} in schemas
    assert all("type" in schema or "enum" in schema or "$ref" in schema for schema in schemas)
