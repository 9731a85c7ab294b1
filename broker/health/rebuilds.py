"""Health checks for rebuilds, forks and hidden data directories."""

from broker.health.rules import CRITICAL, WARNING, CheckInput, CheckResults, Scope, rule
from broker.text.formatting import count_text
from broker.wire.status import all_rebuilds


@rule(
    "operations/runbook.md#the-cluster-has-forked",
    "Stop the producers, and save the data of both sides before you rebuild a node.",
    "RaftMQClusterForked",
    "raftmq_forked_nodes",
    "> 0",
    "{{ $labels.instance }} has detected a fork, so confirmed tasks may be missing.",
    severity=CRITICAL,
    scope=Scope.ALL_NODES,
)
def _check_forks(seen: CheckInput) -> CheckResults:
    statuses = (*seen.measured.nodes.values(), seen.status)
    forks = {node: text for status in statuses for node, text in status.forks.items()}
    if forks:
        evidence = "; ".join(sorted(set(forks.values())))
        text = f"The cluster has forked, so confirmed tasks may be missing: {evidence}."
        yield CRITICAL, text, "/cluster/members"


@rule(
    "operations/runbook.md#a-rebuild-cannot-start",
    "The node continues by itself once that is fixed.",
    "RaftMQRebuildBlocked",
    "max by (job, peer) (raftmq_rebuild_waiting)",
    "== 1",
    "The rebuild of {{ $labels.peer }} cannot start; run `raftmq status` for the reason.",
    lasts="1m",
    severity=CRITICAL,
    scope=Scope.PEER,
)
def _check_waiting_rebuilds(seen: CheckInput) -> CheckResults:
    severity = WARNING if seen.status.failures_tolerated else CRITICAL
    for each in all_rebuilds(seen.status, seen.signs):
        if each.waiting and not each.is_routine and seen.includes("", each.node):
            text = f"The rebuild of node {each.node} cannot start: {each.waiting}."
            yield severity, text, "/cluster/members", {"node": each.node}


@rule(
    "operations/runbook.md#a-node-does-not-catch-up",
    "Keep the other nodes running until it has finished.",
    "RaftMQNodeRebuilding",
    "max by (job, peer) (raftmq_rebuild_shards_left)",
    "> 0",
    "{{ $labels.peer }} is still being rebuilt, so the cluster tolerates fewer failures.",
    lasts="15m",
    scope=Scope.PEER,
)
def _check_running_rebuilds(seen: CheckInput) -> CheckResults:
    status = seen.status
    for each in all_rebuilds(status, seen.signs):
        if each.is_routine and seen.includes("", each.node):
            text = f"Node {each.node} is waiting for its rebuild: {each.waiting}."
            yield WARNING, text, "/cluster/members", {"node": each.node}
    away = {peer.node for peer in status.peers if not peer.connected}
    left = {each.node: len(each.shards_left) for each in status.rebuilds if not each.waiting}
    if status.is_rebuilding:
        left.setdefault(status.node, 0)  # it may not have the node list yet
    for node in sorted(each for each in left.keys() - away if seen.includes("", each)):
        progress = f", with {count_text(left[node], 'shard')} left to copy" if left[node] else ""
        text = f"Node {node} is being rebuilt{progress}."
        yield WARNING, text, "/cluster/members", {"node": node}


@rule(
    "operations/runbook.md#a-volume-was-mounted-late",
    "Check its disk, and that its volume is mounted.",
    "RaftMQNodeRebuilt",
    "raftmq_recently_rebuilt",
    "== 1",
    "{{ $labels.instance }} was rebuilt in the last day; check its disk and its mounts.",
    scope=Scope.NODE,
)
def _check_recent_rebuilds(seen: CheckInput) -> CheckResults:
    running = {each.node for each in seen.status.rebuilds}
    for node, signs in seen.signs.items():
        if signs.rebuilt and node not in running:
            why = f"its data directory was {signs.rebuilt}"
            yield WARNING, f"Node {node} was rebuilt in the last day, because {why}.", "/status"


@rule(
    "operations/runbook.md#a-volume-was-mounted-late",
    "A restart makes the node use what is in its data directory.",
    "RaftMQDataHidden",
    "raftmq_data_hidden",
    "== 1",
    "{{ $labels.instance }} would restart with other data; run `raftmq status` for the fix.",
    severity=CRITICAL,
    scope=Scope.NODE,
)
def _check_hidden_data(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if signs.hidden_data:
            text = f"Node {node} is using a data file that is {signs.hidden_data}."
            yield CRITICAL, text, "/status"
