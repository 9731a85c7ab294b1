"""Finds policy settings that have no effect on a queue or exchange that the policy matches.

Policies are not merged: only the first match applies. So a policy that was stored successfully can
be shadowed by another one, or overridden by the arguments that a queue was declared with.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from broker.core.metadata.pattern import Pattern
from broker.core.metadata.policies import ALTERNATE, EXCHANGES, QUEUES, precedence
from broker.text.formatting import printable
from broker.wire.key_limits import KEY_SETTINGS, limits_of
from broker.wire.settings import settings_of
from broker.wire.status import PolicyStatus

Kind = Literal["queue", "exchange"]
_KINDS: Mapping[Kind, str] = {"queue": EXCHANGES, "exchange": QUEUES}
"""For queues and for exchanges, the `apply_to` value of policies that never apply to them."""


class Resource(NamedTuple):
    """A queue or an exchange."""

    vhost: str
    kind: Kind
    name: str
    arguments: Mapping[str, Any] = {}
    exists: bool = True


class PolicyConflict(msgspec.Struct, frozen=True, kw_only=True):
    """Policy settings that have no effect on certain matching queues or exchanges."""

    vhost: str
    policy: str
    #: the policy that applies instead, or "" if the declared arguments take precedence
    shadowed_by: str
    settings: dict[str, Any]  #: the settings of `policy` that have no effect
    kind: Kind
    names: list[str]  #: all affected queues or exchanges
    exists: bool = True  #: false if nothing matches yet, in which case `names` has examples
    is_override: bool = False
    """Whether a higher-priority policy or an argument replaces every ineffective setting.

    Such an override is usually intended. This is False if a setting has no replacement, or if the
    policies have equal priority so that their names decide which one applies.
    """

    def __str__(self) -> str:
        names = ", ".join(f"'{name}'" for name in self.names)
        where = f"{self.kind}{'s' if len(self.names) > 1 else ''} {names}"
        if not self.exists:
            where += " (not declared yet)"
        if self.vhost != "/":
            where += f" in virtual host '{self.vhost}'"
        cause = f"policy '{self.shadowed_by}'" if self.shadowed_by else "declared arguments"
        verb = "overridden" if self.is_override else "shadowed"
        ignored = f"{', '.join(self.settings)} {'have' if len(self.settings) > 1 else 'has'}"
        return printable(
            f"Policy '{self.policy}' is {verb} by {cause} on {where}: its {ignored} no effect."
        )


class PolicyResolver:
    """Matches the policies of a cluster against its queues and exchanges."""

    def __init__(self, policies: Iterable[PolicyStatus], resources: Iterable[Resource]) -> None:
        """Compile and match the policies. Raise `PatternFault` if a pattern is invalid."""
        self._ranked = [(each, Pattern(each.pattern)) for each in sorted(policies, key=precedence)]
        self._matches = [(each, self._matching(each)) for each in resources]

    def matched_by(self, policy: PolicyStatus) -> list[Resource]:
        """Return the queues and exchanges that a policy matches, even if another policy wins."""
        return [resource for resource, policies in self._matches if policy in policies]

    def governed_by(self, policy: PolicyStatus) -> list[Resource]:
        """Return the resources to which a policy applies."""
        return [resource for resource, policies in self._matches if policies[:1] == [policy]]

    def conflicts(self) -> list[PolicyConflict]:
        """Return all conflicts, grouping the resources that have the same conflict."""
        examples = [(each, self._matching(each)) for each in self._examples()]
        grouped: dict[tuple[object, ...], PolicyConflict] = {}
        for resource, policies in (*self._matches, *examples):
            for found in _conflicts_on(resource, policies):
                key = (found.vhost, found.policy, found.shadowed_by, found.kind, found.exists)
                first = grouped.setdefault((*key, *found.settings), found)
                if first is not found:
                    first.names.append(resource.name)
        for conflict in grouped.values():
            conflict.names[:] = sorted(set(conflict.names))
        return sorted(grouped.values(), key=lambda each: (each.vhost, each.policy, each.names))

    def _matching(self, resource: Resource) -> list[PolicyStatus]:
        return [
            policy
            for policy, pattern in self._ranked
            if policy.vhost == resource.vhost
            and policy.apply_to != _KINDS[resource.kind]
            and pattern.matches(resource.name)
        ]

    def _examples(self) -> Iterator[Resource]:
        """Yield an example resource for each policy that matches no existing resource.

        Policies are often set before the first worker has declared its queues.
        """
        used = {(each.vhost, each.name) for _, policies in self._matches for each in policies}
        for policy, pattern in self._ranked:
            if (policy.vhost, policy.name) not in used and (name := pattern.example()):
                kinds = (kind for kind, excluded in _KINDS.items() if policy.apply_to != excluded)
                yield from (Resource(policy.vhost, kind, name, exists=False) for kind in kinds)


def _conflicts_on(resource: Resource, policies: Sequence[PolicyStatus]) -> Iterator[PolicyConflict]:
    """Yield the conflicts on one resource, given its matching policies in order of precedence."""
    for policy in policies:
        winner = policies[0]
        settings = {
            name: value
            for name, value in policy.settings.items()
            if (name == ALTERNATE) == (resource.kind == "exchange")
        }
        if policy is winner:
            ignored = {n: v for n, v in settings.items() if _argument_wins(resource, n, v)}
            is_override = True
        else:
            ignored = {n: v for n, v in settings.items() if winner.settings.get(n) != v}
            is_replaced = ignored.keys() <= winner.settings.keys()
            is_override = is_replaced and winner.priority > policy.priority
        if ignored:
            yield PolicyConflict(
                vhost=resource.vhost,
                policy=policy.name,
                shadowed_by="" if policy is winner else winner.name,
                settings=ignored,
                kind=resource.kind,
                names=[resource.name],
                exists=resource.exists,
                is_override=is_override,
            )


def _argument_wins(resource: Resource, name: str, value: object) -> bool:
    """Return whether a declared argument overrides a policy's value for a setting."""
    if name == ALTERNATE:
        return bool(resource.arguments.get(name, value) != value)
    argument = f"x-{name}"
    if argument not in resource.arguments:
        return False
    # Add a dead-letter exchange to both sets of arguments, because a dead-letter routing key alone
    # is invalid.
    base = {"x-dead-letter-exchange": ""} if name == "dead-letter-routing-key" else {}
    resolve = limits_of if name in KEY_SETTINGS else settings_of
    declared = {**base, argument: resource.arguments[argument]}
    return resolve(declared, {name: value}) != resolve(base, {name: value})
