"""Finds the problems of a cluster. Each rule has an alarm for Prometheus and advice for operators.

    NodeStatus, signs of each node (`Signs`), measurements  --findings-->  [Finding, ...]

The web page, `raftmq status` and `raftmq doctor` show the findings. From the same rules `make docs`
writes the alarms of Prometheus (deploy/alerts.yml), the dashboard of Grafana, and the table in
docs/monitoring.md. An alarm can take into account how long a problem lasts; a finding only has the
present state. Only Prometheus notices that no node answers.

Do not change the names and the expressions of alarms, because users have them in their settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

import msgspec

from broker.config import is_here, split_address
from broker.task_findings import crash_loops, failing_tasks, gone_workers, retry_storms, slow_tasks
from broker.wire.queues import FAILED_TASKS
from broker.wire.status import NodeStatus, QueueStatus, ShardTasks, Signs, age_text, excerpt


class Severity(str, Enum):
    """The severity of a finding."""

    CRITICAL = "critical"  #: something does not work, or data is at risk
    WARNING = "warning"  #: everything works, but a problem is coming

    def __str__(self) -> str:
        return self.value


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A problem of the cluster."""

    severity: Severity
    text: str  #: one sentence; it may contain any character, because users choose names of queues
    link: str  #: path of the HTTP API with the details
    help: str  #: page and section below docs/ that explain what to do
    name: str = ""  #: name of the alarm in Prometheus, if there is one
    advice: str = ""  #: what to do first, in one sentence
    about: dict[str, str] = {}  #: of a finding about tasks: the filters that select their runs


COMMIT_MS: Final = 20.0
WRITE_MS: Final = 50.0
"""A disk is slow if the mean of 5 minutes is above `COMMIT_MS`, or its last writes above this."""
ONE_MACHINE_MS: Final = 100.0
"""Replaces both if all nodes run on one machine. That is often a laptop, whose healthy disk may
take tens of milliseconds for a sync."""
ELECTIONS: Final = 3
LAPSES: Final = 10
WAITERS: Final = 20
SNAPSHOTS: Final = 3
LOST: Final = 0.1
"""Share of the sessions whose clients are away."""
CERTIFICATE_DAYS: Final = 14
DISK_FREE: Final = 0.2
FILES: Final = 0.8
"""Share of the files and connections that a node may have open."""
FILES_SPARE: Final = 200
"""Files and connections that a node needs besides those of its clients."""
NEAR: Final = 0.9
"""Share of a limit that is used."""
UNCONSUMED_S: Final = 30.0
"""Messages may wait this long without a consumer, because workers restart."""
WAITS_S: Final = 3600
FLOOD: Final = 1000
FLOOD_SHARE: Final = 0.8
"""One key floods a queue with at least so many ready messages, and this share of all."""
APART_MS: Final = 500
ROUND_TRIP_MS: Final = 50
MEMBERS_LEAST: Final = 3
NAMED: Final = 3
"""Most names in one sentence. It only counts the others."""

CRITICAL, WARNING = Severity.CRITICAL, Severity.WARNING


class Pair(msgspec.Struct, frozen=True, kw_only=True):
    """Two nodes that are connected."""

    nodes: tuple[str, str]
    round_trip_ms: int  #: including the time that a busy node takes to answer
    clocks_apart_ms: int  #: how far the clock of the second node is ahead


class Measured(NamedTuple):
    """Measurements that only `raftmq doctor` has, because it asks all nodes."""

    nodes: Mapping[str, NodeStatus] = {}
    members: Sequence[str] = ()
    pairs: Sequence[Pair] = ()
    silent: Sequence[str] = ()  #: nodes that run but do not answer over HTTP
    shadowed_policies: Sequence[str] = ()  #: a sentence for each unintended policy conflict


class Evidence(NamedTuple):
    """The data that the rules check."""

    status: NodeStatus
    signs: Mapping[str, Signs]  #: by node
    measured: Measured

    @property
    def tasks(self) -> dict[int, ShardTasks]:
        """What the shards know of tasks. One node may not keep all of them."""
        every = (*self.measured.nodes.values(), self.status)
        return {number: shard for each in every for number, shard in each.tasks.items()}

    @property
    def is_outdated(self) -> bool:
        """Whether `status` is from a node whose disk hangs: it learns of no leader or session."""
        return bool(self.status.signs.stalled_s)

    @property
    def is_on_one_machine(self) -> bool:
        """Whether there is only one node, or all serve clients at loopback addresses."""
        peers = self.status.peers
        # A node that was never heard has not told its address.
        addresses = [self.status.client_address, *filter(None, (p.client_address for p in peers))]
        return not peers or all(is_here(split_address(each)[0]) for each in addresses)


Found = Iterator[tuple[Severity, str, str] | tuple[Severity, str, str, dict[str, str]]]
"""(severity, text, link), and perhaps `Finding.about`"""


Look = Callable[[Evidence], Found]


class Alarm(NamedTuple):
    """A rule, and its alarm in Prometheus."""

    help: str  #: see `Finding`
    advice: str
    name: str  #: name of the alarm; "": Prometheus has no metric for this rule
    figure: str  #: the Prometheus expression of the value that is checked
    limit: str  #: the condition for the alarm, for example `> 0.02`
    summary: str  #: text of the alarm, a template of Prometheus with labels
    lasts: str  #: how long the condition must last, for example `5m`; "": no minimum
    severity: Severity  #: of the alarm
    look: Look


ALARMS: Final[list[Alarm]] = []


def rule(
    help: str,
    advice: str,
    name: str = "",
    figure: str = "",
    limit: str = "",
    summary: str = "",
    *,
    lasts: str = "",
    severity: Severity = WARNING,
) -> Callable[[Look], Look]:
    """Decorator that adds a rule: the function finds the problem. See `Alarm` for the arguments."""

    def add(look: Look) -> Look:
        ALARMS.append(Alarm(help, advice, name, figure, limit, summary, lasts, severity, look))
        return look

    return add


def findings(
    status: NodeStatus, signs: Mapping[str, Signs] | None = None, measured: Measured | None = None
) -> list[Finding]:
    """Return the problems of a cluster, the worst first; [] if there are none.

    signs: the signs that each node reports about itself. None: only those in `status`.
    """
    known = {status.node: status.signs} if signs is None else signs
    seen = Evidence(status, known, measured or Measured())
    found = [
        Finding(
            severity=severity,
            text=text,
            link=link,
            help=alarm.help,
            name=alarm.name,
            advice=alarm.advice,
            about=about[0] if about else {},
        )
        for alarm in ALARMS
        for severity, text, link, *about in alarm.look(seen)
    ]
    return sorted(found, key=lambda each: each.severity is not CRITICAL)


# --- the rules, in the order of the documents ---------------------------------------------

_OF_QUEUE: Final = "max by (job, vhost, queue)"
_OF_TASK: Final = "max by (job, vhost, task)"
_HAS_LEADER: Final = "max by (job, shard) (raftmq_raft_has_leader)"


_SILENT: Final = "up == 0 and on (job, instance) max_over_time(raftmq_ready[7d])"
"""`up` exists for other programs too. A node is a target that had a series of RaftMQ before."""


@rule(
    "runbook.md#prometheus-gets-no-answer",
    "Check whether it runs, and whether it refuses Prometheus.",
    "RaftMQNodeSilent",
    _SILENT,
    summary="{{ $labels.instance }} does not answer Prometheus: other alarms do not cover it.",
    lasts="5m",
)
@rule(
    "runbook.md#prometheus-gets-no-answer",
    "Start nodes until a majority runs. If they run, check whether they refuse Prometheus.",
    "RaftMQClusterSilent",
    f"group by (job) ({_SILENT}) unless on (job) raftmq_ready or on () absent(raftmq_ready)",
    summary="No node answers Prometheus: all are down, or refuse it. No other alarm works now.",
    lasts="1m",
    severity=CRITICAL,
)
def _seen_from_outside(seen: Evidence) -> Found:
    yield from ()  # this code runs only where a node answers


@rule(
    "runbook.md#a-node-is-not-ready",
    "Do not restart it, because a restart does not help.",
    "RaftMQNodeNotReady",
    "raftmq_ready",
    "== 0",
    "Clients of {{ $labels.instance }} wait; /ready says why.",
    lasts="30s",
    severity=CRITICAL,
)
def _not_ready(seen: Evidence) -> Found:
    if not seen.status.ready and not seen.is_outdated:  # that has other advice
        text = f"Node {seen.status.node} serves no clients: {seen.status.reason}."
        yield CRITICAL, text, "/ready"


@rule(
    "runbook.md#a-disk-is-full",
    "Find the queue that grew with `raftmq queue list --all`.",
    "RaftMQNoRoom",
    "max_over_time(raftmq_no_room[2m])",  # at the limit, a node refuses and takes them in turns
    "== 1",
    "{{ $labels.instance }} has no room and refuses new messages; `raftmq status` names the limit.",
    severity=CRITICAL,
)
def _no_room(seen: Evidence) -> Found:
    if why := seen.status.signs.no_room:  # only a node without others refuses
        yield CRITICAL, f"N{why[1:]}.", "/queues"


@rule(
    "runbook.md#tasks-fail",
    "See why with `raftmq task failures`, and run them again with `raftmq task again`.",
    "RaftMQTasksFail",
    f"{_OF_TASK} (raftmq_task_failing_ratio)",
    "> 0",
    "Many runs of a task fail: {{ $labels.task }}.",
    lasts="1m",
)
def _tasks_fail(seen: Evidence) -> Found:
    for text, about in failing_tasks(seen.tasks):
        yield WARNING, text, f"/history/failures?{urlencode(about)}", about


@rule(
    "runbook.md#a-task-crashes-or-keeps-retrying",
    "Find its arguments with `raftmq task history --state crashed`, and check the worker's memory.",
    "RaftMQTaskCrashLoop",
    f"{_OF_TASK} (raftmq_task_recent_crashes)",
    "> 0",
    "A task keeps crashing its process: {{ $labels.task }}.",
    lasts="1m",
)
def _crash_loops(seen: Evidence) -> Found:
    for text, about in crash_loops(seen.tasks):
        yield WARNING, text, f"/history?{urlencode(about)}", about


@rule(
    "runbook.md#a-task-crashes-or-keeps-retrying",
    "See why with `raftmq task history --state retry`, and check what the task calls.",
    "RaftMQTaskRetryStorm",
    f"{_OF_TASK} (raftmq_task_recent_retries)",
    "> 0",
    "A task is retried far more often than it finishes: {{ $labels.task }}.",
    lasts="5m",
)
def _retry_storms(seen: Evidence) -> Found:
    for text, about in retry_storms(seen.tasks):
        yield WARNING, text, f"/history?{urlencode(about)}", about


@rule(
    "runbook.md#tasks-are-slow",
    "See since when with `raftmq task numbers`, and check what the task calls.",
    "RaftMQTasksSlower",
    f"{_OF_TASK} (raftmq_task_slowdown_ratio)",
    "> 0",
    "A task takes much longer than usual: {{ $labels.task }}.",
    lasts="5m",
)
def _tasks_slower(seen: Evidence) -> Found:
    for text, about in slow_tasks(seen.tasks):
        yield WARNING, text, f"/history?{urlencode(about)}", about


@rule(
    "celery.md#lost-workers",
    "Look at the log of the machine: often it had no memory left.",
    "RaftMQTasksLost",
    "sum by (job) (increase(raftmq_lost_total[1h]))",
    "> 0",
    "{{ $value }} running tasks were lost with their workers in the last hour.",
)
def _tasks_lost(seen: Evidence) -> Found:
    gone = [each for each in gone_workers(seen.tasks) if each.lost]
    for vhost in dict.fromkeys(each.vhost for each in gone):
        workers = [each for each in gone if each.vhost == vhost]
        names = list(dict.fromkeys(excerpt(each.worker) for each in workers))
        about = {"vhost": vhost, "since": str(workers[-1].at_ms), "state": "lost"}
        text = _lost_with(sum(each.lost for each in workers), names)
        yield WARNING, text, f"/workers/gone?{urlencode({'vhost': vhost})}", about
    # Workers of earlier versions do not tell the shards their names.
    told = [each for signs in seen.signs.values() for each in signs.lost_workers]
    named = {each.worker for each in gone_workers(seen.tasks)}
    others = [each for each in told if each.lost and each.worker not in named]
    count = sum(signs.tasks_lost for signs in seen.signs.values())
    if count and not gone and (others or not named):
        others.sort(key=lambda worker: -worker.at_ms)
        yield WARNING, _lost_with(count, list(dict.fromkeys(w.worker for w in others))), "/status"


def _lost_with(count: int, workers: Sequence[str]) -> str:
    whose = _listed("worker", workers) if workers else "their workers"
    tasks = "1 running task was" if count == 1 else f"{count:,} running tasks were"
    return f"{tasks} lost with {whose} in the last hour."


@rule(
    "runbook.md#workers-die",
    "Look at the log of the machine. If a deploy has killed it, give it more time to stop.",
    "RaftMQWorkerDied",
    "max by (job, vhost, worker) (raftmq_worker_gone)",
    "> 0",
    "A worker went away without a goodbye in the last hour: {{ $labels.worker }}.",
)
def _workers_died(seen: Evidence) -> Found:
    """Those that lost tasks have the finding before this one."""
    gone = [each for each in gone_workers(seen.tasks) if not each.goodbye and not each.lost]
    for vhost in dict.fromkeys(each.vhost for each in gone):
        workers = [each for each in gone if each.vhost == vhost]
        who = _listed("Worker", list(dict.fromkeys(excerpt(each.worker) for each in workers)))
        text = f"{who} went away without a goodbye in the last hour"
        if returned := sum(each.returned for each in workers):
            text += f"; {_count(returned, 'task')} went back"
        yield WARNING, f"{text}.", f"/workers/gone?{urlencode({'vhost': vhost})}"


@rule(
    "runbook.md#most-nodes-are-down",
    "Start nodes until a majority runs.",
    "RaftMQShardWithoutLeader",
    _HAS_LEADER,
    "== 0",
    "The queues of shard {{ $labels.shard }} stand still. Check that a majority of the nodes runs.",
    lasts="10s",
    severity=CRITICAL,
)
def _leaderless(seen: Evidence) -> Found:
    shards = [str(shard.shard) for shard in seen.status.shards if not shard.leader]
    if shards and not seen.is_outdated:
        yield CRITICAL, f"No node leads {_listed('shard', shards)}.", "/status"


@rule(
    "runbook.md#a-node-is-down",
    "Start the node again, or replace it if its machine is lost.",
    "RaftMQPeerAway",
    "raftmq_peer_connected",
    "== 0",
    "{{ $labels.instance }} has lost {{ $labels.peer }}: one more failure may stop the cluster.",
    lasts="1m",
)
def _away(seen: Evidence) -> Found:
    peers = seen.status.peers
    away = [peer for peer in peers if not peer.connected]
    if away:
        heard = [peer.last_heard_ms for peer in away if peer.last_heard_ms is not None]
        since = f" for {age_text(max(heard) / 1000)}" if heard else ""
        nodes = _listed("node", [peer.node for peer in away])
        text = f"node {seen.status.node} has received nothing from {nodes}{since}."
        nodes_left, majority = len(peers) + 1 - len(away), (len(peers) + 1) // 2 + 1
        if nodes_left == majority:
            yield CRITICAL, f"One more failure stops the cluster: {text}", "/cluster/members"
        else:
            yield WARNING, f"N{text[1:]}", "/cluster/members"


@rule(
    "runbook.md#publishing-is-slow",
    "Move other work away from this disk.",
    "RaftMQDiskSlow",
    "rate(raftmq_commit_seconds_total[5m]) / rate(raftmq_commits_total[5m])",
    f"> {COMMIT_MS / 1000:g}",
    "The disk of {{ $labels.instance }} syncs slowly, and confirms may have to wait for it.",
    lasts="5m",
)
def _slow_disk(seen: Evidence) -> Found:
    mean_ms, last_ms = (ONE_MACHINE_MS,) * 2 if seen.is_on_one_machine else (COMMIT_MS, WRITE_MS)
    for node, signs in seen.signs.items():
        if signs.stalled_s:
            continue
        if signs.slow_write_ms > COMMIT_MS:
            text = f"The disk of node {node} takes {signs.slow_write_ms:.0f} ms for a write"
            if led := len(signs.behind):  # it has an entry for each shard that the node leads
                yield WARNING, f"{text}, and the node leads {_count(led, 'shard')}.", "/status"
            else:
                yield WARNING, f"{text}, so other nodes lead its shards.", "/status"
        elif signs.slow_write_ms:
            text = f"The disk of node {node} was slow. If it stays quick, the node leads again."
            yield WARNING, text, "/status"
        elif signs.write_ms > (mean_ms if signs.commit_ms > mean_ms else last_ms):
            text = f"The disk of node {node} takes {signs.write_ms:.0f} ms for a write."
            yield WARNING, text, "/status"
        elif signs.commit_ms > mean_ms:
            text = f"The disk of node {node} took {signs.commit_ms:.0f} ms for a write"
            yield WARNING, f"{text}, on average in the last 5 minutes.", "/status"


@rule(
    "runbook.md#a-node-is-not-ready",
    "Check the disk and the kernel's log.",
    "RaftMQDiskStalled",
    "raftmq_disk_stalled_seconds",
    "> 0",
    "A write to the disk of {{ $labels.instance }} does not end, so the node counts as down.",
    lasts="10s",
    severity=CRITICAL,
)
def _hanging_disk(seen: Evidence) -> Found:
    for node, signs in {**seen.signs, seen.status.node: seen.status.signs}.items():
        if signs.stalled_s:
            text = f"The disk of node {node} has not finished a write for {signs.stalled_s} s"
            yield CRITICAL, f"{text}, so the node counts as down.", "/status"


@rule(
    "runbook.md#publishing-is-slow",
    "Check whether the network or a machine stalls.",
    "RaftMQLeadersChange",
    "sum by (job) (increase(raftmq_elections_total[5m]) - increase(raftmq_handovers_total[5m]))",
    f">= {ELECTIONS} + count by (job) ({_HAS_LEADER}) "
    "and on (job) min by (job) (raftmq_peer_connected) == 1",
    "Shards of {{ $labels.job }} change their leaders although all nodes run.",
)
def _elections(seen: Evidence) -> Found:
    # Nodes that stopped have caused elections too. Another rule finds them.
    count = sum(signs.elections for signs in seen.signs.values())
    shards = len(seen.status.shards)
    if count >= ELECTIONS + shards and all(peer.connected for peer in seen.status.peers):
        text = f"Shards changed their leader {count} times in 5 minutes: nodes or disks are slow."
        yield WARNING, text, "/status"


@rule(
    "runbook.md#a-record-is-damaged",
    "Stop this node and run `raftmq node repair`.",
    "RaftMQRecordsDamaged",
    "raftmq_damaged_records_total",
    "> 0",
    "The data directory of {{ $labels.instance }} is damaged.",
    severity=CRITICAL,
)
def _damaged(seen: Evidence) -> Found:
    for node, signs in seen.signs.items():
        if signs.damaged_records:
            text = f"Node {node} has found {_count(signs.damaged_records, 'damaged record')}."
            yield CRITICAL, text, "/status"


@rule(
    "runbook.md#replicas-differ",
    "Replace the node that has stopped; if none has, restart none.",
    "RaftMQReplicasDiffer",
    "raftmq_audits_different_total",
    "> 0",
    "Replicas of a shard have different states; the log of {{ $labels.instance }} names them.",
    severity=CRITICAL,
)
def _different(seen: Evidence) -> Found:
    for node, signs in seen.signs.items():
        if signs.audits_different:
            text = f"Replicas differ from those of node {node}; its log says which."
            yield CRITICAL, text, "/status"


def _severity_of_room(free: float) -> Severity:
    return WARNING if free > DISK_FREE / 4 else CRITICAL


@rule(
    "runbook.md#a-disk-is-full",
    "Free some space, and check the disks of the other nodes.",
    "RaftMQDiskFills",
    "raftmq_disk_free_ratio",
    f"< {DISK_FREE:g}",
    "The disk of {{ $labels.instance }} is nearly full; a node without free space stops.",
    lasts="5m",
)
def _disks(seen: Evidence) -> Found:
    for node, signs in seen.signs.items():
        if signs.disk_free is not None and signs.disk_free < DISK_FREE:
            text = f"The disk of node {node} has {signs.disk_free:.0%} free."
            yield _severity_of_room(signs.disk_free), text, "/status"


@rule(
    "runbook.md#a-disk-is-full",
    "Consume or delete messages, or restart one node after the other with a higher limit.",
    "RaftMQStoreFills",
    "raftmq_store_free_ratio",
    f"< {DISK_FREE:g}",
    "The data file of {{ $labels.instance }} has nearly reached `--store-bytes-max`.",
    lasts="5m",
)
def _stores(seen: Evidence) -> Found:
    for node, signs in seen.signs.items():
        free = signs.store_free
        if free is not None and free < DISK_FREE and not signs.no_room:
            text = f"The data file of node {node} has {free:.0%} of store_bytes_max free."
            yield _severity_of_room(free), text, "/status"


@rule(
    "operate.md#files-and-connections",
    "Set a higher LimitNOFILE= in systemd, or --ulimit nofile= for a container.",
    "RaftMQFilesRunOut",
    "raftmq_open_files / raftmq_open_files_max",
    f"> {FILES:g}",
    "{{ $labels.instance }} has nearly reached its limit of open files and connections.",
    lasts="5m",
)
def _files(seen: Evidence) -> Found:
    for node, signs in seen.signs.items():
        if signs.files_max and signs.files_open > FILES * signs.files_max:
            text = (
                f"Node {node} has {signs.files_open:,} of at most {signs.files_max:,} files and "
                "connections open, and will refuse clients."
            )
            yield WARNING, text, "/cluster/members"


@rule(
    "runbook.md#a-queue-grows",
    "Start more workers, or look for tasks that hang.",
    "RaftMQQueueWaits",
    f"{_OF_QUEUE} (raftmq_queue_oldest_message_age_seconds)",
    f"> {WAITS_S}",
    "Messages wait in queue {{ $labels.queue }} for more than an hour.",
    lasts="5m",
)
def _waiting(seen: Evidence) -> Found:
    late = [
        queue
        for queue in seen.status.queues
        if (queue.oldest_age_s or 0.0) > WAITS_S
        and not queue.is_paused
        and queue.name != FAILED_TASKS
    ]
    if late:
        oldest = age_text(max(queue.oldest_age_s or 0.0 for queue in late))
        yield WARNING, f"Messages have waited for up to {oldest} in {_queues(late)}.", _link(late)


@rule(
    "runbook.md#a-queue-grows",
    "Start a worker that consumes from there.",
    "RaftMQQueueWithoutConsumers",
    f'{_OF_QUEUE} (raftmq_queue_messages{{state="ready"}})',
    f"> 0 and {_OF_QUEUE} (raftmq_queue_consumers) == 0",
    "No consumer takes the messages in queue {{ $labels.queue }}.",
    lasts="5m",
)
def _unconsumed(seen: Evidence) -> Found:
    queues = [
        queue
        for queue in seen.status.queues
        if queue.ready
        and not queue.consumers
        and not queue.is_paused
        and not (queue.exclusive or queue.auto_delete)
        and queue.name != FAILED_TASKS  # somebody has to decide about them, not a worker
        and UNCONSUMED_S < (queue.oldest_age_s or 0.0) <= WAITS_S
    ]
    if queues:
        count = _count(sum(queue.ready for queue in queues), "message")
        yield WARNING, f"No consumer takes the {count} in {_queues(queues)}.", _link(queues)


@rule(
    "runbook.md#a-queue-is-paused",
    "Let it deliver again with `raftmq queue resume`.",
    "RaftMQQueuePaused",
    f"{_OF_QUEUE} (raftmq_queue_paused)",
    f'== 1 and {_OF_QUEUE} (raftmq_queue_messages{{state="ready"}}) > 0',
    "Messages wait in queue {{ $labels.queue }}, because it is paused.",
    lasts="1h",
)
def _paused(seen: Evidence) -> Found:
    queues = [
        queue
        for queue in seen.status.queues
        if queue.is_paused and (queue.oldest_age_s or 0.0) > UNCONSUMED_S
    ]
    if queues:
        count = _count(sum(queue.ready for queue in queues), "message")
        oldest = age_text(max(queue.oldest_age_s or 0.0 for queue in queues))
        have = "has" if count.startswith("1 ") else "have"
        are = f"is paused{queues[0].pause_text}" if len(queues) == 1 else "are paused"
        text = f"{count} {have} waited for up to {oldest} in {_queues(queues)}, which {are}."
        yield WARNING, text, _link(queues)


@rule(
    "keys.md#look",
    "Look at it with `raftmq queue keys`; the other keys still get their turns.",
    "RaftMQKeyFloods",
    'max by (job, vhost, queue, key) (raftmq_key_messages{state="ready", key!=""})',
    f">= {FLOOD} >= on (job, vhost, queue) group_left () "
    f'{FLOOD_SHARE:g} * {_OF_QUEUE} (raftmq_queue_messages{{state="ready"}})',
    "Key {{ $labels.key }} has most of the messages in queue {{ $labels.queue }}.",
    lasts="15m",
)
def _floods(seen: Evidence) -> Found:
    for queue in seen.status.queues:
        for key in queue.largest_keys[:1]:
            is_flood = key.key and key.ready >= max(FLOOD, FLOOD_SHARE * queue.ready)
            if is_flood and queue.consumers and (queue.oldest_age_s or 0.0) > UNCONSUMED_S:
                share = f"{100 * key.ready // queue.ready} % of the {queue.ready:,} ready messages"
                text = f"Key '{key.key}' has {share} in {_queues([queue])}."
                yield WARNING, text, _link([queue])


@rule(
    "runbook.md#messages-are-dead",
    "Find out why they died, then requeue or delete them.",
    "RaftMQMessagesParked",
    f'{_OF_QUEUE} (raftmq_queue_messages{{state="parked"}})',
    "> 0",
    "Messages died in queue {{ $labels.queue }}, and no dead-letter exchange takes them.",
)
def _dead(seen: Evidence) -> Found:
    queues = [queue for queue in seen.status.queues if queue.parked]
    if queues:
        count = _count(sum(queue.parked for queue in queues), "dead message")
        yield WARNING, f"There {_are(count)} {count} in {_queues(queues)}.", "/dead"


@rule(
    "runbook.md#most-nodes-are-down",
    "Start nodes until a majority runs.",
    "RaftMQMessagesCannotLeave",
    f'{_OF_QUEUE} (raftmq_queue_messages{{state="departing"}})',
    f"> 0 and on (job) min by (job) ({_HAS_LEADER}) == 0",
    "Messages cannot leave queue {{ $labels.queue }}, because the shard of another has no leader.",
    lasts="1m",
)
def _departing(seen: Evidence) -> Found:
    queues = [queue for queue in seen.status.queues if queue.departing]
    if queues and not seen.is_outdated and any(not shard.leader for shard in seen.status.shards):
        count = _count(sum(queue.departing for queue in queues), "message")
        yield WARNING, f"{count} cannot leave {_queues(queues)} now.", _link(queues)


@rule(
    "runbook.md#a-task-ran-twice",
    "Check the network between the clients and the nodes.",
    "RaftMQClientsLost",
    'sum by (job) (raftmq_sessions{state="lost"}) / sum by (job) (raftmq_sessions)',
    f'> {LOST:g} and on (job) sum by (job) (raftmq_sessions{{state="lost"}}) > 1',
    "Many clients of {{ $labels.job }} have lost their connection.",
    lasts="5m",
)
def _lost(seen: Evidence) -> Found:
    sessions = seen.status.sessions
    lost = sum(not session.connected for session in sessions)
    if lost > 1 and lost > LOST * len(sessions) and not seen.is_outdated:
        text = f"{lost} of {_count(len(sessions), 'client')} have lost their connection."
        yield WARNING, text, "/sessions"


@rule(
    "security.md#renew-a-certificate",
    "Renew it.",
    "RaftMQCertificateExpires",
    "raftmq_certificate_expires_seconds",
    f"< {CERTIFICATE_DAYS} * 86400",
    "The certificate of {{ $labels.instance }} expires in less than two weeks.",
)
def _certificates(seen: Evidence) -> Found:
    for node, signs in seen.signs.items():
        left_s = signs.certificate_left_s
        if left_s is not None and left_s < CERTIFICATE_DAYS * 86_400:
            when = f"expires in {age_text(left_s)}" if left_s > 0 else "has expired"
            severity = WARNING if left_s > 0 else CRITICAL
            yield severity, f"The certificate of node {node} {when}.", "/cluster/members"


@rule(
    "security.md#nodes-that-are-open-to-everybody",
    "Switch security on, or let the node listen only on its own machine.",
    "RaftMQOpenToEverybody",
    "raftmq_open_to_everybody",
    "== 1",
    "Anyone who can reach {{ $labels.instance }} can use it.",
)
def _open(seen: Evidence) -> Found:
    if seen.status.open_to_everybody:
        text = f"Security is off on node {seen.status.node}: {seen.status.open_to_everybody}."
        yield WARNING, text, "/cluster/members"


@rule(
    "runbook.md#a-node-does-not-catch-up",
    "Check the network between the nodes.",
    "RaftMQSnapshotsFail",
    "increase(raftmq_snapshots_failed_total[1h])",
    f">= {SNAPSHOTS}",
    "Copies of data from {{ $labels.instance }} do not arrive.",
)
def _snapshots(seen: Evidence) -> Found:
    for node, signs in seen.signs.items():
        if signs.snapshots_failed >= SNAPSHOTS:
            count = _count(signs.snapshots_failed, "snapshot")
            yield WARNING, f"{count} of node {node} did not arrive within the hour.", "/status"


_LIMITED: Final = {
    "results_per_shard_max": ("results", "max by (job) (raftmq_results)"),
    "locks_per_shard_max": ("locks", "max by (job) (raftmq_locks)"),
    "cache_keys_per_shard_max": ("cached keys", "max by (job) (raftmq_cache_keys)"),
    "queues_max": ("queues", "max by (job) (raftmq_queues)"),
    "sessions_max": ("sessions", "sum by (job) (raftmq_sessions)"),
}
"""Limit -> (the things that it limits, the Prometheus expression of their number)"""


def used_of_limits(status: NodeStatus) -> dict[str, int]:
    """Return how much is used of each limit; for limits of a shard, in the fullest shard."""
    return {
        "results_per_shard_max": max((shard.results for shard in status.shards), default=0),
        "locks_per_shard_max": max((shard.locks for shard in status.shards), default=0),
        "cache_keys_per_shard_max": max((shard.cached for shard in status.shards), default=0),
        "queues_max": len(status.queues),
        "sessions_max": len(status.sessions),
    }


def _used_limits() -> str:
    """Return the Prometheus expression of the used share of each limit, with the label `limit`."""
    return " or ".join(
        f'{count} / on (job) group_right max by (job, limit) (raftmq_limit{{limit="{name}"}})'
        for name, (_, count) in _LIMITED.items()
    )


@rule(
    "operate.md#limits",
    "Use shorter times to live, or raise it with `raftmq cluster limits`.",
    "RaftMQLimitNear",
    f"({_used_limits()})",
    f">= {NEAR:g}",
    "{{ $labels.job }} has nearly reached the limit {{ $labels.limit }}.",
    lasts="5m",
)
def _limits(seen: Evidence) -> Found:
    status, used = seen.status, used_of_limits(seen.status)
    for name, (what, _) in _LIMITED.items():
        limit, most = status.limits.get(name, 0), used[name]
        if limit and most >= NEAR * limit:
            where = " in one shard" if "shard" in name else ""
            text = f"There are {most:,} {what}{where}, and {name} is {limit:,}."
            yield WARNING, text, "/cluster/limits"


@rule(
    "runbook.md#a-lock-is-not-released",
    "See who has the locks with `raftmq lock list --waiting`.",
    "RaftMQLocksWait",
    "sum by (job) (raftmq_lock_waiters) - sum by (job) (raftmq_lock_waiters offset 5m)",
    f">= {WAITERS}",
    "More and more callers wait for locks of {{ $labels.job }}.",
)
def _lock_waits(seen: Evidence) -> Found:
    more = sum(signs.lock_waiters_more for signs in seen.signs.values())
    if more >= WAITERS:
        yield WARNING, f"{more} more callers wait for locks than 5 minutes ago.", "/locks/waits"


@rule(
    "runbook.md#writes-to-the-cache-are-slow",
    "Look for programs that stop without closing their client.",
    "RaftMQCacheWritesWait",
    "sum by (job) (increase(raftmq_cache_lapses_total[5m]))",
    f">= {LAPSES}",
    "Writes to caches of {{ $labels.job }} wait for clients that do not answer.",
)
def _cache_lapses(seen: Evidence) -> Found:
    count = sum(signs.cache_lapses for signs in seen.signs.values())
    if count >= LAPSES:
        text = (
            f"Writes to caches waited {count} times in 5 minutes for clients that did not answer."
        )
        yield WARNING, text, "/caches"


@rule(
    "operate.md#upgrade",
    "Upgrade all.",
    "RaftMQVersionsDiffer",
    "count by (job) (count by (job, version) (raftmq_build_info))",
    "> 1",
    "Nodes of {{ $labels.job }} have run several versions for a day.",
    lasts="1d",
)
def _versions(seen: Evidence) -> Found:
    versions = {node: signs.version for node, signs in seen.signs.items() if signs.version}
    if len(set(versions.values())) > 1:
        each = ", ".join(f"{node} runs {versions[node]}" for node in sorted(versions))
        yield WARNING, f"Nodes have several versions: {each}.", "/cluster/members"


# --- what only `raftmq doctor` finds ------------------------------------------------------


@rule(
    "install.md#ports",
    "Open its HTTP port to this machine; if it is open, check the node's disk and its load.",
)
def _silent(seen: Evidence) -> Found:
    for node in seen.measured.silent:
        text = f"Node {node} does not answer here over HTTP, and was not examined."
        yield WARNING, text, "/cluster/members"


@rule("operate.md#add-a-node", "Add a node, or remove one if that leaves at least three.")
def _members(seen: Evidence) -> Found:
    count = len(seen.measured.members)
    if 1 < count < MEMBERS_LEAST:  # a single node is a choice, not an unfinished cluster
        text = (
            f"The cluster has {count} of {MEMBERS_LEAST} members: it does not survive any failure."
        )
        yield WARNING, text, "/cluster/members"
    elif count and count % 2 == 0:
        text = f"{count} members survive no more failures than {count - 1}."
        yield WARNING, text, "/cluster/members"


@rule(
    "operate.md#files-and-connections",
    "Set LimitNOFILE= in systemd or --ulimit nofile= for a container so high, or lower "
    "sessions_max.",
)
def _clients(seen: Evidence) -> Found:
    for node, status in sorted(seen.measured.nodes.items()):
        clients = status.limits.get("sessions_max", 0)
        if clients and 0 < status.signs.files_max < clients + FILES_SPARE:
            text = (
                f"Node {node} may open {status.signs.files_max:,} files and connections, and needs "
                f"{clients + FILES_SPARE:,} for the {clients:,} clients of sessions_max."
            )
            yield WARNING, text, "/cluster/members"


@rule(
    "queues.md#policies",
    "The more specific policy needs the higher priority, and must repeat the other's settings.",
)
def _shadowed_policies(seen: Evidence) -> Found:
    for text in seen.measured.shadowed_policies:
        yield WARNING, text, "/policies"


@rule("runbook.md#a-clock-is-wrong", "Synchronize both with NTP.")
def _clocks(seen: Evidence) -> Found:
    for pair in seen.measured.pairs:
        if abs(pair.clocks_apart_ms) > APART_MS:
            behind, before = pair.nodes if pair.clocks_apart_ms > 0 else pair.nodes[::-1]
            text = (
                f"The clock of node {behind} is {abs(pair.clocks_apart_ms):,} ms behind {before}."
            )
            yield WARNING, text, "/cluster/members"


@rule("runbook.md#publishing-is-slow", "Place them nearer, or give them more CPU.")
def _distances(seen: Evidence) -> Found:
    for pair in seen.measured.pairs:
        if pair.round_trip_ms > ROUND_TRIP_MS:
            nodes = " and ".join(pair.nodes)
            text = f"Nodes {nodes} need {pair.round_trip_ms:,} ms to answer each other."
            yield WARNING, text, "/cluster/members"


# --- sentences ----------------------------------------------------------------------------


def _count(number: int, what: str) -> str:
    return f"{number:,} {what}" if number == 1 else f"{number:,} {what}s"


def _are(count: str) -> str:
    return "is" if count.startswith("1 ") else "are"


def _listed(what: str, names: Sequence[str]) -> str:
    """Return `shard 3`, or `shards 1, 2, 3 and 4 more`."""
    shown = ", ".join(names[:NAMED])
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    return f"{what} {shown}" if len(names) == 1 else f"{what}s {shown}{more}"


def _queues(queues: Sequence[QueueStatus]) -> str:
    names = [
        f"'{queue.name}'" + (f" of virtual host '{queue.vhost}'" if queue.vhost != "/" else "")
        for queue in queues
    ]
    return _listed("queue", names)


def _link(queues: Sequence[QueueStatus]) -> str:
    if len(queues) > 1:
        return "/queues"
    return f"/queues/{quote(queues[0].vhost, safe='')}/{quote(queues[0].name, safe='')}"
