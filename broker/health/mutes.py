"""Decides which warnings are muted, for the dashboard, the commands and the webhook.

A mute narrows the input of a check instead of filtering its warnings, because one warning can cover
several queues, and a check reports only its first few tasks.
"""

from collections.abc import Callable, Iterator, Sequence
from difflib import get_close_matches
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.health.limits import OTHER_LIMITS
from broker.health.rules import REGISTERED, AlertRule, CheckInput, Finding, Scope, check_name
from broker.text.formatting import excerpt
from broker.wire.access import ALL_VHOSTS
from broker.wire.mutes import Mute, MuteTarget
from broker.wire.status import QueueStatus, Signs
from broker.wire.task_ends import NAME_MAX

TARGETS_MAX: Final = 20
"""Maximum length of `Finding.targets`."""

_OF_VHOSTS: Final = (Scope.TASK, Scope.QUEUE, Scope.VHOST, Scope.WORKER, Scope.SCHEDULE)
_SUBJECTS: Final = {
    Scope.TASK: "task",
    Scope.QUEUE: "queue",
    Scope.WORKER: "worker",
    Scope.NODE: "node",
    Scope.PEER: "node",
    Scope.LIMIT: "limit",
}
_MUTED_AS: Final = {"held_key_floods": "RaftMQKeyFloods"}  # the webhook reports both as one
_ONLY_ALERTS: Final = ("RaftMQClusterSilent", "RaftMQNodeSilent")


class MuteReport(Mute, frozen=True, kw_only=True):
    """A mute and the warnings that it currently applies to."""

    findings: list[Finding]


def mute_name(rule: AlertRule) -> str:
    """Return the name by which a check is muted."""
    name = check_name(rule)
    return _MUTED_AS.get(name, name)


def subject_kind(check: str) -> str:
    """Return the field of `MuteTarget` that narrows a mute of an existing check, or ""."""
    if check == "failed_schedules":
        return "entry"
    return next(_SUBJECTS.get(rule.scope, "") for rule in REGISTERED if mute_name(rule) == check)


def select_input(
    rule: AlertRule, seen: CheckInput, mutes: Sequence[Mute], *, muted: bool
) -> CheckInput | None:
    """Return the part of a check's input that `mutes` cover, or the rest. None: there is none."""
    check = mute_name(rule)
    keys = {each.key for each in mutes if each.check == check}
    if not keys or ((check, ALL_VHOSTS, "") in keys and rule.scope not in _OF_VHOSTS):
        return seen if bool(keys) == muted else None

    def includes(vhost: str, name: str) -> bool:
        vhost = vhost if rule.scope in _OF_VHOSTS else ALL_VHOSTS
        return ((check, vhost, name) in keys or (check, vhost, "") in keys) == muted

    return _narrow_input(rule, seen, includes)


def _narrow_input(
    rule: AlertRule, seen: CheckInput, includes: Callable[[str, str], bool]
) -> CheckInput:
    status = seen.status
    if rule.scope is Scope.QUEUE:
        status = replace(status, queues=[q for q in status.queues if includes(q.vhost, q.name)])
    elif rule.scope is Scope.TASK:
        tasks = {
            number: replace(shard, tasks=[t for t in shard.tasks if includes(t.vhost, t.task)])
            for number, shard in seen.tasks.items()
        }
        status = replace(status, tasks=tasks)
    elif rule.scope is Scope.NODE:
        signs = {node: each for node, each in seen.signs.items() if includes("", node)}
        nodes = {node: each for node, each in seen.measured.nodes.items() if includes("", node)}
        seen = seen._replace(signs=signs, measured=seen.measured._replace(nodes=nodes))
        if not includes("", status.node):
            status = replace(status, signs=Signs(), ignored_replication_factor=0)
    return seen._replace(status=status, includes=includes)


def find_targets(
    rule: AlertRule, seen: CheckInput, about: dict[str, str], text: str = ""
) -> list[MuteTarget]:
    """Return the narrowest mutes that together cover one warning of a check."""
    check = mute_name(rule)
    if rule.scope is Scope.WORKER and "vhost" in about:
        names = _reported_names(rule, seen, about["vhost"])
        return [MuteTarget(check, about["vhost"], worker=name) for name in names[:TARGETS_MAX]]
    if rule.scope not in _OF_VHOSTS:
        if not (kind := _SUBJECTS.get(rule.scope)):
            return [MuteTarget(check, ALL_VHOSTS)]
        nodes = sorted({*seen.signs, seen.status.node})
        names = nodes if rule.scope is Scope.NODE else _reported_names(rule, seen, "")
        # If no subject causes this text alone, the warning combines them.
        names = [name for name in names if _causes_text(rule, seen, name, text)] or names
        return [MuteTarget(check, ALL_VHOSTS, **{kind: name}) for name in names[:TARGETS_MAX]]
    if "vhost" in about:
        subjects = {kind: about.get(kind, "") for kind in ("task", "queue", "entry")}
        return [MuteTarget(check, about["vhost"], **subjects)]
    if rule.scope is not Scope.QUEUE:
        return []
    affected = islice(_affected_queues(rule, seen, seen.status.queues), TARGETS_MAX)
    return [MuteTarget(check, queue.vhost, queue=queue.name) for queue in affected]


def _reported_names(rule: AlertRule, seen: CheckInput, wanted_vhost: str) -> list[str]:
    """Return the workers, peers or limits that fail a check."""
    names: dict[str, None] = {}

    def collect(vhost: str, name: str) -> bool:
        if vhost == wanted_vhost and seen.includes(vhost, name):
            names[name] = None
        return False

    list(rule.check(seen._replace(includes=collect)))
    return list(names)


def _causes_text(rule: AlertRule, seen: CheckInput, name: str, text: str) -> bool:
    part = _narrow_input(rule, seen, lambda _, each: each == name)
    return any(result[1] == text for result in rule.check(part))


def _affected_queues(
    rule: AlertRule, seen: CheckInput, queues: list[QueueStatus]
) -> Iterator[QueueStatus]:
    """Yield the queues that fail a check. It bisects, because a run per queue is much slower."""
    if not any(rule.check(seen._replace(status=replace(seen.status, queues=queues)))):
        return
    if middle := len(queues) // 2:
        yield from _affected_queues(rule, seen, queues[:middle])
        yield from _affected_queues(rule, seen, queues[middle:])
    else:
        yield from queues


def parse_target(
    check: str, vhost: str, task: str = "", queue: str = "", **others: str
) -> MuteTarget | str:
    """Return the target of a mute that a client in `vhost` requests, or why it is invalid."""
    if check in _ONLY_ALERTS:
        return f"{check} is only a Prometheus alert, so silence it in Alertmanager"
    scopes = {mute_name(rule): rule.scope for rule in REGISTERED}
    if (scope := scopes.get(check)) is None:
        names = {name.lower().removeprefix("raftmq"): name for name in scopes}
        close = get_close_matches(excerpt(check).lower().removeprefix("raftmq"), names, 1)
        hint = f"did you mean {names[close[0]]}?" if close else "`raftmq doctor` shows the names"
        return f"there is no health check '{excerpt(check)}'; {hint}"
    own = subject_kind(check)
    for kind, name in (("task", task), ("queue", queue), *others.items()):
        if name and kind != own:
            how = f"by {own} or as a whole" if own else "as a whole"
            return f"{check} cannot be muted by {kind}, only {how}"
        if kind != "queue" and len(name) > NAME_MAX:
            return f"the {kind} name has {len(name):,} characters; the limit is {NAME_MAX}"
        if kind == "limit" and name not in OTHER_LIMITS:
            return f"there is no limit '{excerpt(name)}'; use one of {', '.join(OTHER_LIMITS)}"
    return MuteTarget(check, vhost if scope in _OF_VHOSTS else ALL_VHOSTS, task, queue, **others)
