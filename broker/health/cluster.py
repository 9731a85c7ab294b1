"""Health checks that compare nodes with each other. Most run only in `raftmq doctor`."""

from broker.config import FILES_CLIENTS_MIN, FILES_SPARE
from broker.health.rules import (
    CLOCK_SKEW_MS,
    MEMBERS_LEAST,
    ROUND_TRIP_MS,
    WARNING,
    CheckInput,
    CheckResults,
    Scope,
    rule,
)
from broker.health.text import list_text
from broker.text.formatting import age_text, timestamp_text


@rule(
    "operations/upgrades.md#upgrades",
    "Upgrade all nodes to the same version.",
    "RaftMQVersionsDiffer",
    "count by (job) (count by (job, version) (raftmq_build_info))",
    "> 1",
    "Nodes of {{ $labels.job }} have been running different versions for a day.",
    lasts="1d",
    scope=Scope.ALL_NODES,
)
def _check_versions(seen: CheckInput) -> CheckResults:
    versions = {node: signs.version for node, signs in seen.signs.items() if signs.version}
    if len(set(versions.values())) > 1:
        each = ", ".join(f"{node} runs {versions[node]}" for node in sorted(versions))
        yield WARNING, f"Nodes are running different versions: {each}.", "/cluster/members"


@rule(
    "operations/upgrades.md#roll-back-an-upgrade",
    "Run `raftmq cluster finalize` to keep this version.",
    scope=Scope.ALL_NODES,
)
def _check_finalized(seen: CheckInput) -> CheckResults:
    if any(signs.awaits_finalization for signs in seen.signs.values()):
        yield (
            WARNING,
            "The upgrade is not finalized, so new features are disabled.",
            "/cluster/members",
        )


@rule("operations/cluster.md#add-a-node", "Add a third node.", scope=Scope.ALL_NODES)
def _check_two_nodes(seen: CheckInput) -> CheckResults:
    is_pair = len(seen.status.peers) == 1 and seen.status.failures_tolerated == 0
    if is_pair and not seen.measured.members:  # otherwise, `_check_member_count` applies
        yield (
            WARNING,
            "The cluster has only two nodes, so it tolerates no failure.",
            "/cluster/members",
        )


@rule(
    "operations/cluster.md#change-the-number-of-replicas",
    "Remove the setting, or change the factor with `raftmq cluster replicas`.",
    scope=Scope.NODE,
)
def _check_replication_factor(seen: CheckInput) -> CheckResults:
    for node, status in sorted({**seen.measured.nodes, seen.status.node: seen.status}.items()):
        if factor := status.ignored_replication_factor:
            text = (
                f"Node {node} has --replication-factor {factor}, which has no effect: the "
                f"cluster's is {status.replication_factor}."
            )
            yield WARNING, text, "/cluster/members"


@rule(
    "operations/runbook.md#a-clock-is-wrong",
    "Check the node's clock. If it is correct, the time continues once it has caught up.",
    "RaftMQTimeStopped",
    "raftmq_time_stopped_seconds",
    "> 0",
    "The clock of {{ $labels.instance }} is behind its shards' time, which has stopped.",
    lasts="1m",
    scope=Scope.NODE,
)
def _check_stopped_time(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if (stopped := signs.stopped_time) is None:
            continue
        shards = list_text("shard", [str(number) for number in stopped.shards])
        text = (
            f"Time is stopped in {shards} until {timestamp_text(stopped.until_ms)} "
            f"({age_text(stopped.left_ms / 1000)}), because a clock was ahead or that of node "
            f"{node} is behind. Until then, ETAs and retries that are due earlier wait in "
            "workers instead of queues, and expiry, deduplication windows, debouncing and lock "
            "delays are suspended."
        )
        yield WARNING, text, "/cluster/members"


@rule(
    "operations/runbook.md#a-clock-is-wrong",
    "Synchronize both clocks with NTP.",
    lasts="5m",
    scope=Scope.ALL_NODES,
)
def _check_clock_skew(seen: CheckInput) -> CheckResults:
    # A report's transit time only reduces these values, so a slow network causes no warning.
    lags = {
        (node, peer): ms
        for node, signs in seen.signs.items()
        for peer, ms in signs.clocks_ahead_ms.items()
    }
    for pair in seen.measured.pairs:  # more precise
        one, other = pair.nodes
        lags[one, other], lags[other, one] = pair.clocks_apart_ms, -pair.clocks_apart_ms
    for (behind, ahead), ms in sorted(lags.items()):
        if ms > CLOCK_SKEW_MS:
            text = f"The clock of node {behind} is {ms:,} ms behind {ahead}."
            yield WARNING, text, "/cluster/members"


# --- Checks that only `raftmq doctor` runs ------------------------------------------------


@rule(
    "operations/cluster.md#ports",
    "Make sure that this machine can reach the node's HTTP port and trusts its certificate, then "
    "check its disk and load.",
)
def _check_http_reachable(seen: CheckInput) -> CheckResults:
    for node, error in seen.measured.silent.items():
        yield WARNING, f"Node {node} was not checked: {error.rstrip('.')}.", "/cluster/members"


@rule(
    "operations/cluster.md#add-a-node",
    "Add or remove a node so that the cluster has an odd number of members, at least three.",
)
def _check_member_count(seen: CheckInput) -> CheckResults:
    count = len(seen.measured.members)
    adds_capacity = 0 < seen.status.replication_factor < count
    if 1 < count < MEMBERS_LEAST:  # a single node is assumed to be intentional
        text = f"The cluster has {count} members but needs {MEMBERS_LEAST} to tolerate a failure."
        yield WARNING, text, "/cluster/members"
    elif count and count % 2 == 0 and not adds_capacity:
        text = f"A cluster of {count} nodes tolerates no more failures than one of {count - 1}."
        yield WARNING, text, "/cluster/members"


@rule(
    "operations/capacity.md#connections",
    "Raise LimitNOFILE= in systemd or --ulimit nofile= for a container, or lower sessions_max.",
)
def _check_file_limit(seen: CheckInput) -> CheckResults:
    for node, status in sorted(seen.measured.nodes.items()):
        # After a failure, one node may have to serve all of the cluster's sessions.
        expected = max(FILES_CLIENTS_MIN, len(status.sessions))
        clients = min(status.limits.get("sessions_max", 0), expected)
        if clients and 0 < status.signs.files_max < clients + FILES_SPARE:
            text = (
                f"Node {node} is limited to {status.signs.files_max:,} file descriptors but needs "
                f"{clients + FILES_SPARE:,} for {clients:,} clients."
            )
            yield WARNING, text, "/cluster/members"


@rule(
    "guides/queues.md#policies",
    "Raise the priority of the more specific policy, and add the general policy's settings to it.",
)
def _check_shadowed_policies(seen: CheckInput) -> CheckResults:
    for text in seen.measured.shadowed_policies:
        yield WARNING, text, "/policies"


@rule(
    "operations/runbook.md#publishing-is-slow",
    "Move the nodes closer together, or give them more CPU.",
)
def _check_round_trips(seen: CheckInput) -> CheckResults:
    for pair in seen.measured.pairs:
        if pair.round_trip_ms > ROUND_TRIP_MS:
            nodes = " and ".join(pair.nodes)
            text = f"The round-trip time between nodes {nodes} is {pair.round_trip_ms:,} ms."
            yield WARNING, text, "/cluster/members"
