"""Runs the health checks for the webhook, which needs a stable identity for each warning."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.health import ALERTS
from broker.health.limits import OTHER_LIMITS
from broker.health.mutes import select_input
from broker.health.rules import (
    CRITICAL,
    AlertRule,
    CheckInput,
    DoctorMeasurements,
    ScheduleWarning,
    Scope,
    check_name,
)
from broker.health.schedules import subject_of
from broker.text.formatting import excerpt
from broker.wire.status import NodeStatus, Signs
from broker.wire.webhooks import WarningEvent, WarningKey

TEXT_LENGTH_MAX: Final = 400
RULES_BY_NAME: Final = {check_name(rule): rule for rule in ALERTS}
OverdueSchedules = Mapping[tuple[str, str], str]
"""The warning for each (application, virtual host) with overdue schedule entries."""


class Observation(NamedTuple):
    """The warnings that one run of the health checks found, and how complete its input was."""

    warnings: Mapping[WarningKey, WarningEvent]
    has_all_shards: bool = True  #: the leader of every shard has reported
    unknown_nodes: frozenset[str] = frozenset()  #: members whose health indicators are incomplete
    has_schedules: bool = True
    muted: frozenset[WarningKey] = frozenset()  #: the part of `warnings` that is not announced

    @property
    def is_healthy(self) -> bool:
        """Whether every shard has a leader and no warning is critical, not even a muted one."""
        severities = {each.severity for each in self.warnings.values()}
        return self.has_all_shards and CRITICAL.value not in severities

    def rules_out(self, key: WarningKey) -> bool:
        """Return whether a warning is absent, and not just because data is missing."""
        if key in self.warnings:
            return False
        match RULES_BY_NAME[key.check].scope if key.check in RULES_BY_NAME else Scope.ALL_NODES:
            case Scope.NODE:
                return key.subject not in self.unknown_nodes
            case Scope.PEER:
                return True
            case Scope.ALL_NODES:
                return self.has_all_shards and not self.unknown_nodes
            case Scope.SCHEDULE:
                return self.has_schedules
            case _:
                return self.has_all_shards


def observe(
    status: NodeStatus,
    signs: Mapping[str, Signs],
    shards: int,
    overdue: OverdueSchedules | None,
    jobs: Sequence[ScheduleWarning] = (),
) -> Observation:
    """Run all health checks, with a separate warning for each node, queue, task and limit.

    Args:
        status: The combined status of the cluster.
        signs: The health indicators of the nodes that responded.
        shards: The number of shards in the cluster.
        overdue: None if the schedules could not be read.
        jobs: The warnings about failed and unchecked scheduled jobs.
    """
    seen = CheckInput(status, signs, DoctorMeasurements(schedules=jobs), for_webhook=True)
    warnings: dict[WarningKey, WarningEvent] = {}
    muted: set[WarningKey] = set()
    for rule in ALERTS:
        hidden, shown = (
            _find_warnings(rule, select_input(rule, seen, status.mutes, muted=each), overdue or {})
            for each in (True, False)
        )
        warnings |= hidden | shown
        muted |= hidden.keys() - shown.keys()
    members = {status.node, *(peer.node for peer in status.peers)}
    # The checks omit a node's lesser problems while it is full or stalled.
    known = {
        node for node, each in signs.items() if not (each.no_room or each.aside or each.stalled_s)
    }
    led = {shard for each in signs.values() for shard in each.behind}
    return Observation(
        warnings,
        len(led) == shards,
        frozenset(members - known),
        overdue is not None,
        frozenset(muted),
    )


def _find_warnings(
    rule: AlertRule, seen: CheckInput | None, overdue: OverdueSchedules
) -> dict[WarningKey, WarningEvent]:
    warnings: dict[WarningKey, WarningEvent] = {}
    for subject, vhost, part in _split_input(rule, seen, overdue) if seen else ():
        for severity, text, _, *more in rule.check(part):
            about = more[0] if more else {}
            own = about.get("node" if rule.scope is Scope.PEER else "task", subject)
            key = WarningKey(check_name(rule), own, about.get("vhost", vhost))
            if severity is CRITICAL or key not in warnings or warnings[key].severity != CRITICAL:
                warnings[key] = WarningEvent(key, severity.value, excerpt(text, TEXT_LENGTH_MAX))
    return warnings


def _is_named(wanted: str, vhost: str, name: str) -> bool:
    return name == wanted


def _split_input(
    rule: AlertRule, seen: CheckInput, overdue: OverdueSchedules
) -> Iterator[tuple[str, str, CheckInput]]:
    """Yield each subject of a rule with its virtual host and the input that concerns only it."""
    status = seen.status
    match rule.scope:
        case Scope.NODE:
            for node, signs in seen.signs.items():
                own = replace(status, node=node, signs=signs)
                yield node, "", seen._replace(status=own, signs={node: signs})
        case Scope.QUEUE:
            for queue in status.queues if any(rule.check(seen)) else ():
                yield queue.name, queue.vhost, seen._replace(status=replace(status, queues=[queue]))
        case Scope.LIMIT:
            for name in OTHER_LIMITS if any(rule.check(seen)) else ():
                if seen.includes("", name):
                    yield name, "", seen._replace(includes=partial(_is_named, name))
        case Scope.SCHEDULE:
            for (application, vhost), text in overdue.items():
                measured = DoctorMeasurements(overdue_schedules=[text], vhost=vhost)
                yield application, vhost, seen._replace(measured=measured)
            for each in seen.measured.schedules:
                measured = DoctorMeasurements(schedules=[each])
                yield subject_of(each), each.vhost, seen._replace(measured=measured)
        case _:
            yield "", "", seen
