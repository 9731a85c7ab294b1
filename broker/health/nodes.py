"""Health checks for leaders, replicas, disks, CPU, memory and file descriptors."""

from broker.health.rules import (
    COMMIT_MS,
    CRITICAL,
    DISK_FREE,
    ELECTIONS,
    FILES,
    FULL_SOON_S,
    HAS_LEADER,
    ONE_MACHINE_MS,
    THROTTLED,
    WARNING,
    WRITE_MS,
    CheckInput,
    CheckResults,
    Scope,
    Severity,
    rule,
)
from broker.health.text import list_text
from broker.text.formatting import age_text, bytes_text, count_text, percent_text
from broker.wire.pressure import DELETE_RESULTS, MEMORY, RESULTS, Level, foreign_text, owner_text
from broker.wire.status import NodeStatus, Signs


@rule(
    "operations/runbook.md#most-nodes-are-down",
    "Make sure that a majority of the nodes are running.",
    "RaftMQShardWithoutLeader",
    HAS_LEADER,
    "== 0",
    "There is no leader for shard {{ $labels.shard }}, so its queues are unavailable.",
    lasts="10s",
    severity=CRITICAL,
)
def _check_leaders(seen: CheckInput) -> CheckResults:
    status = seen.status
    # A new replica has no leader until the leader first contacts it.
    new = {n for each in status.rebuilds if each.node == status.node for n in each.shards_left}
    shards = [str(each.shard) for each in status.shards if not (each.leader or each.shard in new)]
    if shards and not (seen.is_outdated or status.forks):
        yield CRITICAL, f"There is no leader for {list_text('shard', shards)}.", "/status"


@rule(
    "operations/runbook.md#a-node-is-down",
    "Check its log. If it is down, start it, with an empty disk if its own is lost.",
    "RaftMQPeerAway",
    "raftmq_peer_connected",
    "== 0",
    "{{ $labels.instance }} cannot reach {{ $labels.peer }}; one more failure may cause an outage.",
    lasts="1m",
    scope=Scope.PEER,
)
def _check_peers(seen: CheckInput) -> CheckResults:
    peers = seen.status.peers
    away = [peer for peer in peers if not peer.connected]
    running = {*seen.status.forks, *(each.node for each in seen.status.rebuilds if each.waiting)}
    silent = [peer for peer in away if peer.node not in running and seen.includes("", peer.node)]
    missing = set(seen.status.missing_nodes) - running
    late = [peer.node for peer in peers if peer.connected and peer.node in missing]
    late = [node for node in late if seen.includes("", node)]
    if late and not seen.for_webhook:
        text = f"This status is incomplete: {list_text('node', late)} did not report in time."
        yield WARNING, text, "/cluster/members"
    if not silent:
        return
    shards = [str(number) for number in seen.status.shards_at_risk]
    risk = f"can stop {list_text('shard', shards)}" if shards else ""
    has_spares = 0 < seen.status.replication_factor <= len(peers)
    if not has_spares and len(away) == len(peers) // 2:
        risk = "will stop the cluster"
    # With a single warning, the downtimes of a rolling restart would add up to the webhook's delay.
    for group in [[peer] for peer in silent] if seen.for_webhook else [silent]:
        heard = [peer.last_heard_ms for peer in group if peer.last_heard_ms is not None]
        since = f" for {age_text(max(heard) / 1000)}" if heard else ""
        nodes = list_text("node", [peer.node for peer in group])
        text = f"node {seen.status.node} has had no contact with {nodes}{since}."
        text += "".join(_stand_ins_text(seen.status, peer.node) for peer in group)
        about = {"node": group[0].node} if seen.for_webhook else {}
        if risk:
            text = f"One more failure {risk}: {text}"
            yield CRITICAL, text, "/cluster/members", about
        else:
            yield WARNING, f"N{text[1:]}", "/cluster/members", about


def _stand_ins_text(status: NodeStatus, absent: str) -> str:
    rows = [each for each in status.stand_ins if each.absent == absent]
    if not rows:
        return ""
    spares = list_text("node", sorted({each.spare for each in rows}))
    done = sum(each.complete for each in rows)
    if done == len(rows):
        return f" Replicas of {absent} were recreated on {spares}."
    return f" Replicas of {absent} are being recreated on {spares} ({done} of {len(rows)} done)."


@rule(
    "operations/runbook.md#publishing-is-slow",
    "Move other workloads off this disk.",
    "RaftMQDiskSlow",
    "rate(raftmq_commit_seconds_total[5m]) / rate(raftmq_commits_total[5m])",
    f"> {COMMIT_MS / 1000:g}",
    "Disk writes on {{ $labels.instance }} are slow, which can delay publisher confirms.",
    lasts="5m",
    scope=Scope.NODE,
)
def _check_disk_latency(seen: CheckInput) -> CheckResults:
    mean_ms, last_ms = (ONE_MACHINE_MS,) * 2 if seen.is_on_one_machine else (COMMIT_MS, WRITE_MS)
    for node, signs in seen.signs.items():
        if signs.stalled_s:
            continue
        if signs.slow_write_ms > COMMIT_MS:
            text = f"Disk writes on node {node} take {signs.slow_write_ms:.0f} ms"
            if led := len(signs.behind):  # one entry per shard that the node leads
                yield WARNING, f"{text}, and the node leads {count_text(led, 'shard')}.", "/status"
            else:
                yield WARNING, f"{text}, so other nodes have taken over its shards.", "/status"
        elif signs.slow_write_ms:
            text = f"Node {node} had a slow disk and will lead shards again if the disk stays fast."
            yield WARNING, text, "/status"
        elif signs.write_ms > (mean_ms if signs.commit_ms > mean_ms else last_ms):
            text = f"Disk writes on node {node} take {signs.write_ms:.0f} ms."
            yield WARNING, text, "/status"
        elif signs.commit_ms > mean_ms:
            text = f"Disk writes on node {node} took {signs.commit_ms:.0f} ms"
            yield WARNING, f"{text} on average over the last 5 minutes.", "/status"


@rule(
    "operations/runbook.md#a-node-is-not-ready",
    "Check the disk and the kernel log.",
    "RaftMQDiskStalled",
    "raftmq_disk_stalled_seconds",
    "> 0",
    "A disk write on {{ $labels.instance }} has stalled, so the node is treated as down.",
    lasts="10s",
    severity=CRITICAL,
    scope=Scope.NODE,
)
def _check_disk_stalls(seen: CheckInput) -> CheckResults:
    for node, signs in {**seen.signs, seen.status.node: seen.status.signs}.items():
        if signs.stalled_s:
            text = f"A disk write on node {node} has been stalled for {signs.stalled_s} s"
            yield CRITICAL, f"{text}, so the node is treated as down.", "/status"


@rule(
    "operations/runbook.md#publishing-is-slow",
    "Check for network problems and stalled machines.",
    "RaftMQLeadersChange",
    "sum by (job) (increase(raftmq_elections_total[5m]) - increase(raftmq_handovers_total[5m]))",
    f">= {ELECTIONS} + count by (job) ({HAS_LEADER}) "
    "and on (job) min by (job) (raftmq_peer_connected) == 1",
    "Shards of {{ $labels.job }} keep changing leaders even though all nodes are up.",
    scope=Scope.ALL_NODES,
)
def _check_elections(seen: CheckInput) -> CheckResults:
    # A node that is down also causes elections, but another check reports that.
    count = sum(signs.elections for signs in seen.signs.values())
    shards = len(seen.status.shards)
    if count >= ELECTIONS + shards and all(peer.connected for peer in seen.status.peers):
        text = f"Shard leaders changed {count} times in 5 minutes; nodes or disks may be slow."
        yield WARNING, text, "/status"


@rule(
    "operations/runbook.md#a-record-is-corrupted",
    "Check its disk and memory. The node rebuilds itself if the others can continue without it.",
    "RaftMQRecordsDamaged",
    "raftmq_damaged_records_total",
    "> 0",
    "The data directory of {{ $labels.instance }} contains damaged records.",
    severity=CRITICAL,
    scope=Scope.NODE,
)
def _check_damaged_records(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if signs.damaged_records:
            text = f"Node {node} has found {count_text(signs.damaged_records, 'damaged record')}."
            yield CRITICAL, text, "/status"


@rule(
    "operations/runbook.md#replicas-have-diverged",
    "Rebuild the node that stopped itself. If none has stopped, do not restart any node.",
    "RaftMQReplicasDiffer",
    "raftmq_audits_different_total",
    "> 0",
    "Replicas of a shard have diverged; see the log of {{ $labels.instance }} for details.",
    severity=CRITICAL,
    scope=Scope.NODE,
)
def _check_replica_divergence(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if signs.audits_different:
            text = f"Node {node} has detected diverged replicas; see its log for details."
            yield CRITICAL, text, "/status"


@rule(
    "operations/runbook.md#a-background-job-has-failed",
    "Find the error in the node's log, then restart the node.",
    "RaftMQBackgroundJobFailed",
    "raftmq_failed_background_jobs",
    "> 0",
    "A background job of {{ $labels.instance }} has failed and may no longer be running.",
    scope=Scope.NODE,
)
def _check_background_jobs(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if signs.failed_jobs:
            jobs = list_text("background job", signs.failed_jobs)
            yield WARNING, f"On node {node}, {jobs} failed and may no longer be running.", "/status"


@rule(
    "operations/runbook.md#disks-were-cloned",
    "If it runs on a cloned disk, stop it, or list only the clones in its --cluster-nodes. "
    "If it is the real node, stop the other process and restart this one.",
    "RaftMQNodeCloned",
    "raftmq_ignored_clones",
    "> 0",
    "{{ $labels.instance }} is ignoring a process that claims to be one of its peers.",
)
def _check_clones(seen: CheckInput) -> CheckResults:
    found = {
        peer: (node, text)
        for node, signs in sorted(seen.signs.items(), reverse=True)
        for peer, text in signs.clones.items()
    }
    for peer, (node, text) in sorted(found.items()):
        yield WARNING, f"Node {node} is ignoring {text}.", "/cluster/members", {"node": peer}


def _severity_for_free_space(free: float) -> Severity:
    return WARNING if free > DISK_FREE / 4 else CRITICAL


def _results_advice(signs: Signs) -> str:
    """Return a sentence to append if results use the most space, because workers free none."""
    if not signs.usage or signs.usage[0].kind != RESULTS:
        return ""
    size = signs.usage[0].bytes
    if all(size < each.reserve for each in signs.resources):
        return ""  # deleting that little would not help
    advice = f"lower result_expires, or {DELETE_RESULTS}"
    return f" Task results take about {bytes_text(size)}: {advice}."


@rule(
    "operations/runbook.md#a-disk-is-full",
    "Free some space, or shrink the data file with `raftmq node compact`. Check all nodes.",
    "RaftMQDiskFills",
    "raftmq_disk_free_ratio",
    f"< {DISK_FREE:g}",
    "The disk of {{ $labels.instance }} is nearly full; new messages will be rejected.",
    lasts="5m",
    scope=Scope.NODE,
)
def _check_disk_space(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if signs.disk_free is not None and signs.disk_free < DISK_FREE and not signs.aside:
            text = f"Node {node} has {percent_text(signs.disk_free)} of its disk space free."
            for foreign in filter(None, map(foreign_text, signs.resources)):
                text += f" {foreign}."
            yield (
                _severity_for_free_space(signs.disk_free),
                text + _results_advice(signs),
                "/status",
            )


@rule(
    "operations/runbook.md#a-disk-is-full",
    "Consume or delete messages, delete old results, or do a rolling restart with a higher limit.",
    "RaftMQStoreFills",
    "raftmq_store_free_ratio",
    f"< {DISK_FREE:g}",
    "The data file of {{ $labels.instance }} has nearly reached `--store-bytes-max`.",
    lasts="5m",
    scope=Scope.NODE,
)
def _check_store_space(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        free = signs.store_free
        if free is not None and free < DISK_FREE and not (signs.no_room or signs.aside):
            text = f"The data file of node {node} has {percent_text(free)} of store_bytes_max free."
            yield _severity_for_free_space(free), text + _results_advice(signs), "/status"


@rule(
    "operations/runbook.md#a-disk-is-full",
    "Run `raftmq doctor` to see what is using the space.",
    "RaftMQFullSoon",
    "raftmq_full_in_seconds",
    f"< {FULL_SOON_S}",
    f"{{{{ $labels.instance }}}} will be full within {FULL_SOON_S // 3600} hours at this rate.",
    lasts="15m",
    scope=Scope.NODE,
)
def _check_growth(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if (
            signs.full_in_s is not None
            and signs.full_in_s < FULL_SOON_S
            and not (signs.no_room or signs.aside)
        ):
            hours = round(signs.full_in_s / 3600)
            when = f"about {count_text(hours, 'hour')}" if hours else "less than an hour"
            text = f"Node {node} will be full in {when} at this rate"
            if signs.growth_is_foreign:
                text += "; most of the growth is outside its data file, so check other programs"
            elif signs.usage:
                text += f"; the largest share of its data is used by {owner_text(signs.usage[0])}"
            yield WARNING, f"{text}.", "/status"


@rule(
    "operations/capacity.md#cpu",
    "Raise or remove the CPU limit of its container or systemd unit.",
    "RaftMQCpuThrottled",
    "rate(raftmq_cpu_throttled_seconds_total[5m])",
    f"> {THROTTLED:g}",
    "{{ $labels.instance }} is being throttled by a CPU limit, which increases latency.",
    lasts="5m",
    scope=Scope.NODE,
)
def _check_cpu_throttling(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if signs.throttled > THROTTLED:
            share = f"{percent_text(signs.throttled)} of the last minute"
            text = f"A CPU limit throttled node {node} for {share}."
            yield WARNING, text, "/status"


@rule(
    "operations/runbook.md#memory-is-full",
    "Give the node more memory, or run `raftmq doctor` to see what is using memory.",
    "RaftMQMemoryLow",
    'raftmq_pressure_level{resource="memory"}',
    "== 1",
    "{{ $labels.instance }} is low on memory; new messages will be rejected.",
    lasts="5m",
    scope=Scope.NODE,
)
def _check_memory(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        for gauge in signs.resources:
            if gauge.resource == MEMORY and gauge.level == Level.LOW:
                free, limit = bytes_text(gauge.free), bytes_text(gauge.capacity)
                yield WARNING, f"Node {node} has {free} of memory free, out of {limit}.", "/status"


@rule(
    "operations/capacity.md#connections",
    "Raise LimitNOFILE= in systemd, or --ulimit nofile= for a container.",
    "RaftMQFilesRunOut",
    "raftmq_open_files / raftmq_open_files_max",
    f"> {FILES:g}",
    "{{ $labels.instance }} is close to its file descriptor limit.",
    lasts="5m",
    scope=Scope.NODE,
)
def _check_open_files(seen: CheckInput) -> CheckResults:
    for node, signs in seen.signs.items():
        if signs.files_max and signs.files_open > FILES * signs.files_max:
            text = (
                f"Node {node} is using {signs.files_open:,} of {signs.files_max:,} file "
                "descriptors and will reject clients at the limit."
            )
            yield WARNING, text, "/cluster/members"
