"""Health checks for nodes that are unreachable or cannot serve clients."""

from typing import Final

from broker.health.rules import CRITICAL, WARNING, CheckInput, CheckResults, Scope, rule
from broker.text.formatting import count_text
from broker.wire.status import REBUILDING

_SILENT: Final = "up == 0 and on (job, instance) max_over_time(raftmq_ready[7d])"
"""PromQL that selects the nodes that Prometheus cannot scrape.

`up` exists for every scrape target, so only targets that have exported RaftMQ metrics are matched.
"""


@rule(
    "operations/runbook.md#prometheus-cannot-scrape-a-node",
    "Check that the node is running and that it accepts Prometheus's requests.",
    "RaftMQNodeSilent",
    _SILENT,
    summary="Prometheus cannot scrape {{ $labels.instance }}, so other alerts do not cover it.",
    lasts="5m",
)
@rule(
    "operations/runbook.md#prometheus-cannot-scrape-a-node",
    "Start a majority of the nodes. If they are up, check that they accept Prometheus's requests.",
    "RaftMQClusterSilent",
    f"group by (job) ({_SILENT}) unless on (job) raftmq_ready or on () absent(raftmq_ready)",
    summary="Prometheus cannot scrape any node, so no other alert can fire.",
    lasts="1m",
    severity=CRITICAL,
)
def _check_scrape_only(seen: CheckInput) -> CheckResults:
    # Only Prometheus can detect this problem, so the health check never reports anything.
    yield from ()


@rule(
    "operations/runbook.md#a-node-is-not-ready",
    "Restarting the node will not help.",
    "RaftMQNodeNotReady",
    "raftmq_ready",
    "== 0",
    "{{ $labels.instance }} cannot serve clients; see /ready for the reason.",
    lasts="30s",
    severity=CRITICAL,
    scope=Scope.PEER,
)
def _check_readiness(seen: CheckInput) -> CheckResults:
    status = seen.status
    if seen.is_outdated or status.is_rebuilding or status.forks:
        return  # these have their own checks, like the peers that are skipped below
    if not status.ready:
        if seen.includes("", status.node):
            text = f"Node {status.node} cannot serve clients: {status.reason}."
            yield CRITICAL, text, "/ready", {"node": status.node}
        return
    peers = {peer.node for peer in status.peers if peer.connected and peer.node in seen.signs}
    for node in sorted(peers - {each.node for each in status.rebuilds}):
        signs = seen.signs[node]
        has_own_check = signs.not_ready == REBUILDING or signs.stalled_s or signs.aside
        if signs.not_ready and not has_own_check and seen.includes("", node):
            text = f"Node {node} cannot serve clients: {signs.not_ready}."
            yield WARNING, text, "/cluster/members", {"node": node}


@rule(
    "operations/runbook.md#a-disk-is-full",
    "Workers can still drain the backlog, and publishing resumes once there is space.",
    "RaftMQNoRoom",
    # A nearly full node alternates between accepting and rejecting, so use a 2-minute window.
    "max_over_time(raftmq_no_room[2m])",
    "== 1",
    "{{ $labels.instance }} is full and rejecting messages; run `raftmq status` for the cause.",
    severity=CRITICAL,
    scope=Scope.NODE,
)
def _check_full(seen: CheckInput) -> CheckResults:
    for signs in seen.signs.values():
        if why := signs.no_room:
            yield CRITICAL, f"N{why[1:]}.", "/queues"
    if not seen.signs and seen.status.signs.no_room:  # the user cannot see all virtual hosts
        yield CRITICAL, f"Node {seen.status.node} is full and rejecting new messages.", "/queues"


@rule(
    "operations/runbook.md#a-disk-is-full",
    "Give the node more space or memory, or reduce the backlog. It returns automatically.",
    "RaftMQNodeStandsAside",
    "raftmq_standing_aside",
    "== 1",
    "{{ $labels.instance }} is full and stands aside, so its shards have one copy fewer.",
    severity=CRITICAL,
    scope=Scope.NODE,
)
def _check_standing_aside(seen: CheckInput) -> CheckResults:
    risk = "Its shards have one copy fewer"
    if seen.status.failures_tolerated == 0:
        risk += ", and another failure can stop them"
    for signs in {**seen.signs, seen.status.node: seen.status.signs}.values():
        if why := signs.aside:
            yield CRITICAL, f"N{why[1:]}. {risk}.", "/status"


@rule(
    "operations/runbook.md#a-disk-is-full",
    "Lower result_expires, add space, or raise the limit with `raftmq cluster limits`.",
    "RaftMQResultsEvicted",
    "max by (job) (increase(raftmq_results_evicted_total[1h]))",
    "> 0",
    "{{ $labels.job }} has evicted unexpired task results in the last hour.",
    scope=Scope.ALL_NODES,
)
def _check_evictions(seen: CheckInput) -> CheckResults:
    if count := max((signs.results_evicted for signs in seen.signs.values()), default=0):
        results = count_text(count, "unexpired task result")
        yield WARNING, f"The cluster has evicted at least {results} in the last hour.", "/status"
