"""Predicts how a policy change would affect a cluster's queues and exchanges."""

from collections.abc import Iterator, Sequence
from math import inf
from typing import Any, Final, NamedTuple

import msgspec

from broker.core.metadata.pattern import Pattern, PatternFault
from broker.core.metadata.policy_conflicts import PolicyConflict, PolicyResolver, Resource
from broker.text.formatting import printable
from broker.wire.status import ExchangeStatus, PolicyStatus, QueueStatus
lazy from broker.client import Client

ADVICE: Final = (
    "Only one policy applies to a queue or exchange: the more specific policy needs the higher "
    "priority, and must repeat the other policy's settings."
)
_EXEMPTIONS: Final = {
    "message-ttl": "The new message-ttl does not apply to the messages already in {}.",
    "max-length-bytes": (
        "The new max-length-bytes does not count the messages already in {}, but with "
        "overflow=drop-head they are dropped first when later messages exceed it."
    ),
}
_NAMED_MAX: Final = 5
_NOUNS: Final = {"queues": "queue", "exchanges": "exchange", "all": "queue or exchange"}


class PolicyEffects(NamedTuple):
    """The predicted effects of setting one or more policies."""

    conflicts: list[PolicyConflict]
    unmatched: list[PolicyStatus]  #: policies that match nothing
    drops_from: list[str]  #: queues that lose messages immediately
    exemptions: Sequence[str] = ()  #: warnings about settings that skip existing messages

    def warnings(self) -> list[str]:
        """Return one warning per problem, followed by advice if a conflict looks unintended."""
        unmatched = [
            printable(f"Policy '{each.name}' matches no existing {_NOUNS[each.apply_to]}.")
            for each in self.unmatched
        ]
        advice = [] if all(each.is_override for each in self.conflicts) else [ADVICE]
        return [*unmatched, *self.exemptions, *map(str, self.conflicts), *advice]


def predict_effects(
    client: Client, policies: Sequence[PolicyStatus], declared: Sequence[Resource] = ()
) -> PolicyEffects:
    """Return the effects of setting these policies, without changing anything.

    Args:
        declared: Queues and exchanges that are created together with the policies.
    """
    # Skip invalid policies here, because the cluster reports a precise error when they are set.
    changed = {(each.vhost, each.name): each for each in policies if _is_valid(each)}
    if not changed and not declared:
        return PolicyEffects([], [], [])
    after = {(each.vhost, each.name): each for each in list_policies(client)} | changed
    queues = _queues(client)
    resolver = PolicyResolver(after.values(), [*_resources(client, queues), *declared])
    new = {(each.vhost, each.kind, each.name) for each in declared}
    conflicts = [
        each
        for each in resolver.conflicts()
        if changed.keys() & {(each.vhost, each.policy), (each.vhost, each.shadowed_by)}
        or any((each.vhost, each.kind, name) in new for name in each.names)
    ]
    drops_from: list[str] = []
    exemptions: list[str] = []
    for policy in changed.values():
        governed = {each[:3] for each in resolver.governed_by(policy)}
        own = [each for each in queues if (each.vhost, "queue", each.name) in governed]
        drops_from += queues_losing_messages(own, policy.pattern, policy.settings)
        exemptions += _exemption_warnings(own, policy)
    unmatched = [each for each in changed.values() if not resolver.matched_by(each)]
    return PolicyEffects(conflicts, unmatched, drops_from, exemptions)


def current_conflicts(client: Client) -> list[PolicyConflict]:
    """Return the policy conflicts in all virtual hosts that the client may see."""
    if not (policies := list_policies(client)):
        return []
    return PolicyResolver(policies, _resources(client, _queues(client))).conflicts()


def list_policies(client: Client) -> list[PolicyStatus]:
    return msgspec.convert(client.inspect("policies"), list[PolicyStatus])


def _queues(client: Client) -> list[QueueStatus]:
    return msgspec.convert(client.inspect("queues"), list[QueueStatus])


def _resources(client: Client, queues: Sequence[QueueStatus]) -> list[Resource]:
    exchanges = msgspec.convert(client.inspect("exchanges"), list[ExchangeStatus])
    return [
        *(Resource(each.vhost, "queue", each.name, each.arguments) for each in queues),
        *(Resource(each.vhost, "exchange", each.name, each.arguments) for each in exchanges),
    ]


def _is_valid(policy: PolicyStatus) -> bool:
    try:
        Pattern(policy.pattern)
    except PatternFault:
        return False
    return policy.apply_to in _NOUNS


def _exemption_warnings(queues: list[QueueStatus], policy: PolicyStatus) -> Iterator[str]:
    """Yield a warning for each setting that will not apply to the messages already in `queues`.

    A message's expiry is fixed when it enters a queue. Its size is recorded at the same time, but
    only if the queue has a byte limit.
    """
    filled = [each for each in queues if each.ready or each.scheduled]
    ttl_ms = policy.settings.get("message-ttl")
    exempt = {
        "message-ttl": [each for each in filled if each.settings.get("message-ttl") != ttl_ms],
        "max-length-bytes": [each for each in filled if each.ready_bytes is None],
    }
    for setting, found in exempt.items():
        if found and setting in policy.settings:
            names = ", ".join(f"'{each.name}'" for each in found[:_NAMED_MAX])
            more = f" and {len(found) - _NAMED_MAX:,} more" if len(found) > _NAMED_MAX else ""
            yield printable(_EXEMPTIONS[setting].format(names + more))


def queues_losing_messages(
    queues: list[QueueStatus], pattern: str, values: dict[str, Any]
) -> list[str]:
    """Return the queues that would immediately lose messages to a policy's length limits."""
    try:
        matches = Pattern(pattern).matches
    except PatternFault:
        return []  # the cluster reports the error when the policy is set
    count, in_bytes = (
        value if type(value := values.get(name)) is int else inf
        for name in ("max-length", "max-length-bytes")
    )
    if values.get("overflow", "drop-head") != "drop-head":
        count = in_bytes = inf
    return [
        seen.name
        for seen in queues
        if matches(seen.name) and (seen.ready > count or (seen.ready_bytes or 0) > in_bytes)
    ]
