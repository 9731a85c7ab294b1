"""Tests what the commands, health checks and metrics report about rebuilds and forks."""

import pytest

from broker.cli.commands.check_stop import evaluate_stop
from broker.cli.commands.status import describe
from broker.core.cluster.counters import Counters
from broker.core.cluster.members.identity import JoinAsk
from broker.core.shard.opening import voters
from broker.health import Severity, run_health_checks
from broker.http.metrics import measure, render_metrics
from broker.wire.peers import Cause, RaftRecord, RebuildRequest
from raftlog.memory_store import MemoryStore
from tests.broker.core.cluster.membership import ask, settled
from tests.broker.core.cluster.rebuilding import join_response, request_rebuild, start_rebuild
from tests.broker.three_nodes import NODES, drop_records


def warnings_of(engine):
    return [(each.severity, each.text) for each in run_health_checks(engine.status())]


def metrics_of(engine):
    return render_metrics(measure(Counters(), engine.status), lambda: None).decode()


@pytest.fixture(scope="module")
def rebuilding():
    """Return a cluster in which n3 has copied all shards but one."""

    def is_lost(record):
        return isinstance(record, RaftRecord) and record.group == 1

    nodes = settled()
    nodes.on_frame = lambda _, to, frame: drop_records(frame, is_lost) if to == "n3" else frame
    start_rebuild(nodes, "n3")
    nodes.run(100)
    return nodes


@pytest.mark.parametrize("name", NODES)
def test_running_rebuild_is_one_warning_with_progress(rebuilding, name):
    engine = rebuilding.engines[name]
    text = "Node n3 is being rebuilt, with 1 shard left to copy."
    assert warnings_of(engine) == [(Severity.WARNING, text)]
    assert "node failures tolerated now: 0" in describe(engine.status())
    assert 'raftmq_rebuild_shards_left{peer="n3"} 1.0' in metrics_of(engine)
    assert "raftmq_ready 1.0" in metrics_of(engine)


def test_stop_check_counts_rebuilding_node_as_down(rebuilding):
    statuses = {name: engine.status() for name, engine in rebuilding.engines.items()}
    check = evaluate_stop("n1", rebuilding.engines["n1"].members(), statuses, {})
    assert not check.safe
    assert [each.partition(": ")[2] for each in check.reasons[:-1]] == ["n3 is being rebuilt"]


def test_blocked_rebuild_is_reported_with_reason_instead_of_lost_node():
    nodes = settled(no_auto_repair=True)
    del nodes.engines["n3"]
    request_rebuild(nodes, "n3")
    ((severity, text),) = warnings_of(nodes.engines["n1"])
    assert severity is Severity.CRITICAL
    assert text.startswith("The rebuild of node n3 cannot start: a node has --no-auto-repair")
    assert 'raftmq_rebuild_waiting{peer="n3"} 1.0' in metrics_of(nodes.engines["n1"])


def cluster_warnings(nodes, at):
    signs = {name: engine.status().signs for name, engine in nodes.engines.items()}
    found = run_health_checks(nodes.engines[at].status(), signs)
    return [(each.severity, each.text) for each in found]


def test_routine_waits_are_warnings_and_include_other_nodes():
    nodes = settled()
    for engine in nodes.engines.values():
        engine.plan_rebuild(Cause.REQUESTED)
    nodes.run_until(lambda: nodes.engines["n1"].due_rebuild)
    del nodes.engines["n1"]
    nodes.run(150)
    request = RebuildRequest(Cause.REQUESTED, b"new", nodes.disks["n1"].disk_id)
    for name in nodes.engines:
        join_response(nodes, name, JoinAsk("n1", rebuild=request))
    nodes.run(20)
    unanswered = "the leader of shard 0 has not responded yet"
    assert cluster_warnings(nodes, "n2") == [
        (Severity.WARNING, f"Node n1 is waiting for its rebuild: {unanswered}."),
        (Severity.WARNING, "Node n2 is waiting for its rebuild: n1 is being rebuilt first."),
        (Severity.WARNING, "Node n3 is waiting for its rebuild: n1 is being rebuilt first."),
    ]


@pytest.mark.parametrize(
    ("is_removed", "advice"),
    [(False, "start any node that is down"), (True, "delete `rebuild.requested`")],
)
def test_blocked_request_is_reported_by_all_nodes_until_canceled(is_removed, advice):
    nodes = settled()
    if is_removed:
        ask(nodes, "remove", "n3")
        nodes.run(200)
    nodes.engines.pop("n3", None)
    nodes.engines["n2"].plan_rebuild(Cause.REQUESTED)
    nodes.run(150)
    for name in nodes.engines:
        (text,) = [text for _, text in cluster_warnings(nodes, name) if "rebuild of" in text]
        assert advice in text and "recover" not in text
    nodes.engines["n2"].cancel_rebuild(Cause.REQUESTED)
    nodes.run(20)
    assert nodes.engines["n2"].status().rebuilds == []


def test_queued_rebuild_is_never_blocked_by_the_previous_one():
    nodes = settled()
    engine = nodes.engines["n2"]
    start_rebuild(nodes, "n1")
    del nodes.engines["n1"]  # it takes a while to open its new directory
    engine.plan_rebuild(Cause.REQUESTED)
    nodes.run(20)
    texts = {text for _, text in warnings_of(engine)}
    nodes.start("n1")

    def is_due():
        texts.update(text for _, text in warnings_of(engine))
        return engine.due_rebuild

    nodes.run_until(is_due)
    assert "Node n2 is waiting for its rebuild: n1 is being rebuilt first." in texts
    assert [text for text in texts if "cannot start" in text] == []


def test_fork_is_critical_and_only_warning_on_all_nodes():
    nodes = settled()
    nodes.engines.clear()
    for name in ("n1", "n2"):
        nodes.disks[name] = MemoryStore(voters(nodes.configs[name]), f"new {name}".encode())
        nodes.start(name)
    nodes.run(200)
    nodes.start("n3")
    nodes.run(400)
    for name, others in {"n1": 1, "n2": 1, "n3": 2}.items():
        first, *rest = run_health_checks(nodes.engines[name].status())
        assert (first.name, first.severity) == ("RaftMQClusterForked", Severity.CRITICAL)
        assert rest == []
        assert f"raftmq_forked_nodes {others}.0" in metrics_of(nodes.engines[name])


def test_status_warns_when_two_nodes_remain():
    nodes = settled()
    engine = nodes.engines["n1"]
    assert warnings_of(engine) == []
    assert "node failures tolerated now: 1" in describe(engine.status())
    ask(nodes, "remove", "n3")
    nodes.run(200)
    text = "The cluster has only two nodes, so it tolerates no failure."
    assert warnings_of(engine) == [(Severity.WARNING, text)]
    assert "raftmq_failures_tolerated 0.0" in metrics_of(engine)
