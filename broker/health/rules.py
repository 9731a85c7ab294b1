"""Shared types and thresholds for health checks, and the decorator that registers them."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

import msgspec

from broker.config import is_local_host, split_address
from broker.wire.mutes import MuteTarget
from broker.wire.status import NodeStatus, SessionStatus, ShardTasks, Signs


class Severity(StrEnum):
    """The severity of a health check result."""

    CRITICAL = "critical"  #: something is broken, or data is at risk
    WARNING = "warning"  #: the cluster works but needs attention

    def __str__(self) -> str:
        return self.value


class Scope(Enum):
    """What a check's warnings are about, which determines how they are told apart and muted."""

    CLUSTER = auto()
    VHOST = auto()
    WORKER = auto()  #: like `VHOST`, but each worker can be muted
    TASK = auto()  #: the task and virtual host in `Finding.about`
    ALL_NODES = auto()  #: the cluster, judged by the reports of all nodes
    NODE = auto()
    PEER = auto()  #: the node in `Finding.about`, judged by the leader's own connection to it
    QUEUE = auto()
    LIMIT = auto()
    SCHEDULE = auto()


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A problem detected by a health check."""

    severity: Severity
    text: str  #: the message; it includes user-chosen names, so it may contain any character
    link: str  #: HTTP API path that provides details
    help: str  #: manual page and section with the remedy, relative to docs/
    name: str = ""  #: name of the corresponding Prometheus alert, if any
    advice: str = ""  #: the recommended first step
    #: for task problems, the task history filters that select the affected runs
    about: dict[str, str] = {}
    check: str = ""  #: name of the health check, as `raftmq warning mute` accepts it
    targets: list[MuteTarget] = []  #: the mutes that would cover it; one per subject, up to 20


COMMIT_MS: Final = 20.0
WRITE_MS: Final = 50.0
"""Write latency above which a disk is reported as slow.

`WRITE_MS` applies to the most recent writes, and `COMMIT_MS` to the 5-minute average.
"""
ONE_MACHINE_MS: Final = 100.0
"""Write latency above which a disk is reported as slow if all nodes run on one machine.

That machine is often a laptop, where a healthy disk can take tens of milliseconds per fsync.
"""
ELECTIONS: Final = 3
LAPSES: Final = 10
WAITERS: Final = 20
SNAPSHOTS: Final = 3
DISCONNECTED_RATIO: Final = 0.1
"""Fraction of disconnected sessions above which a warning is reported."""
CERTIFICATE_DAYS: Final = 14
DISK_FREE: Final = 0.2
THROTTLED: Final = 0.1
FULL_SOON_S: Final = 12 * 3600
FILES: Final = 0.8
"""Fraction of the file descriptor limit above which a warning is reported."""
UNCONSUMED_S: Final = 30.0
"""Seconds that messages may wait without a consumer before a warning is reported.

The delay avoids warnings while workers restart.
"""
WAITS_S: Final = 3600
FLOOD: Final = 1000
FLOOD_SHARE: Final = 0.8
"""Fraction of a queue's ready messages at which one fairness key is reported as flooding it.

The key must also have at least `FLOOD` ready messages.
"""
CLOCK_SKEW_MS: Final = 500
ROUND_TRIP_MS: Final = 50
MEMBERS_LEAST: Final = 3
NAMES_MAX: Final = 3
"""Maximum number of names listed in a warning. The rest are summarized as a count."""

CRITICAL, WARNING = Severity.CRITICAL, Severity.WARNING


class NodePair(msgspec.Struct, frozen=True, kw_only=True):
    """Measurements of the link between two nodes."""

    nodes: tuple[str, str]
    round_trip_ms: int  #: includes the processing delay of a busy node
    clocks_apart_ms: int  #: how far the second node's clock is ahead of the first's


class ScheduleWarning(msgspec.Struct, frozen=True, kw_only=True):
    """An overdue application, a failed scheduled job, or an incomplete check."""

    check: str  #: overdue_schedules, failed_schedules or unchecked_schedules
    vhost: str
    text: str
    advice: str
    app: str = ""
    entry: str = ""
    task: str = ""  #: the entry's task
    step_id: str = ""  #: the ID of the task that failed, if one was sent


class DoctorMeasurements(NamedTuple):
    """Measurements available only to `raftmq doctor`, which queries every node directly."""

    nodes: Mapping[str, NodeStatus] = {}
    members: Sequence[str] = ()
    pairs: Sequence[NodePair] = ()
    silent: Mapping[str, str] = {}  #: running node without a status -> its error
    shadowed_policies: Sequence[str] = ()  #: one message per unintended policy conflict
    overdue_schedules: Sequence[str] = ()  #: one message per application with overdue entries
    vhost: str = "/"  #: the virtual host of those applications
    schedules: Sequence[ScheduleWarning] = ()  #: further warnings, of any virtual host


class CheckInput(NamedTuple):
    """The input to the health checks."""

    status: NodeStatus
    signs: Mapping[str, Signs]  #: by node name
    measured: DoctorMeasurements
    for_webhook: bool = False
    """Whether to report every task and peer separately, and to omit possible personal data."""
    includes: Callable[[str, str], bool] = lambda vhost, name: True
    """Whether to report on a subject, or for "" on a virtual host; see `select_input`.

    Call it only for workers, peers and limits that have the problem: `find_targets` offers those.
    """

    def is_muted(self, check: str, vhost: str, name: str) -> bool:
        """Return whether another check is muted for a task or queue, and so cannot replace one."""
        keys = (check, vhost, name), (check, vhost, "")
        return any(each.key in keys for each in self.status.mutes)

    @property
    def tasks(self) -> dict[int, ShardTasks]:
        """Task statistics by shard.

        They are combined from all nodes, because a single node may not host every shard.
        """
        every = (*self.measured.nodes.values(), self.status)
        return {number: shard for each in every for number, shard in each.tasks.items()}

    @property
    def reports(self) -> list[SessionStatus]:
        """The sessions that have sent a report. A node's own status has only its own clients'."""
        every = (*self.measured.nodes.values(), self.status)
        return list({each.id: each for s in every for each in s.sessions if each.info}.values())

    @property
    def is_outdated(self) -> bool:
        """Whether `status` may be out of date because the reporting node is stalled or full."""
        return bool(self.status.signs.stalled_s or self.status.signs.aside)

    @property
    def is_on_one_machine(self) -> bool:
        """Whether there is a single node, or all nodes serve clients on loopback addresses."""
        peers = self.status.peers
        # A peer that has never connected has no known address.
        addresses = [self.status.client_address, *filter(None, (p.client_address for p in peers))]
        return not peers or all(is_local_host(split_address(each)[0]) for each in addresses)


CheckResults = Iterator[tuple[Severity, str, str] | tuple[Severity, str, str, dict[str, str]]]
"""The results of a check: (severity, text, link), optionally followed by `Finding.about`."""


HealthCheck = Callable[[CheckInput], CheckResults]


class AlertRule(NamedTuple):
    """A health check and its Prometheus alert."""

    help: str  #: see `Finding`
    advice: str
    name: str  #: alert name; empty if the check has no alert
    expression: str  #: PromQL expression for the monitored value
    limit: str  #: alert condition, for example `> 0.02`
    summary: str  #: alert summary, as a Prometheus template
    lasts: str  #: how long the condition must hold, for example `5m`; empty to fire immediately
    severity: Severity  #: severity of the alert
    check: HealthCheck
    scope: Scope = Scope.CLUSTER


REGISTERED: Final[list[AlertRule]] = []


def check_name(rule: AlertRule) -> str:
    """Return the name of a rule's alert or, if it has none, of its check function."""
    return rule.name or rule.check.__name__.removeprefix("_check_")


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
    scope: Scope = Scope.CLUSTER,
) -> Callable[[HealthCheck], HealthCheck]:
    """Register the decorated function as a health check. See `AlertRule` for the arguments."""

    def add(look: HealthCheck) -> HealthCheck:
        REGISTERED.append(
            AlertRule(help, advice, name, figure, limit, summary, lasts, severity, look, scope)
        )
        return look

    return add


OF_QUEUE: Final = "max by (job, vhost, queue)"
OF_TASK: Final = "max by (job, vhost, task)"
HAS_LEADER: Final = "max by (job, shard) (raftmq_raft_has_leader)"
