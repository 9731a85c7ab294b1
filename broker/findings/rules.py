"""The types and thresholds that all rules share, and the decorator that registers a rule."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple

import msgspec

from broker.config import is_here, split_address
from broker.wire.status import NodeStatus, ShardTasks, Signs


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
THROTTLED: Final = 0.1
FULL_SOON_S: Final = 12 * 3600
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


REGISTERED: Final[list[Alarm]] = []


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
        REGISTERED.append(Alarm(help, advice, name, figure, limit, summary, lasts, severity, look))
        return look

    return add


OF_QUEUE: Final = "max by (job, vhost, queue)"
OF_TASK: Final = "max by (job, vhost, task)"
HAS_LEADER: Final = "max by (job, shard) (raftmq_raft_has_leader)"
