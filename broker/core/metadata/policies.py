"""The policies of one virtual host, which apply settings to queues and exchanges by name.

At most one policy applies to a queue or exchange: the matching policy with the highest priority.
Ties are broken by policy name.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import itemgetter

import msgspec

from broker.core.metadata.pattern import Pattern, PatternFault
from broker.core.metadata.records import PolicyRecord
from broker.wire.base import describe_type
from broker.wire.commands import Arguments, PolicySet
from broker.wire.key_limits import KEY_SETTINGS, limits_of
from broker.wire.settings import NAME_SHOWN, NUMBER_MAX, QueueSettings, setting_error, settings_of
from broker.wire.status import PolicyStatus

QUEUES, EXCHANGES, ALL = "queues", "exchanges", "all"
APPLY_TO = (QUEUES, EXCHANGES, ALL)
ALTERNATE = "alternate-exchange"
"""The only exchange setting, available both as an argument and in a policy.

It names the exchange that receives messages that match no binding.
"""


@dataclass(slots=True)
class Policies:
    """The policies of a virtual host, ranked by precedence."""

    _records: dict[str, PolicyRecord] = field(default_factory=dict)
    _ranked: list[tuple[Pattern, PolicyRecord]] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[PolicyRecord]:
        """Yield the policies sorted by name."""
        return map(itemgetter(1), sorted(self._records.items()))

    def get(self, name: str) -> PolicyRecord | None:
        return self._records.get(name)

    def put(self, record: PolicyRecord) -> None:
        """Add a policy or replace the one with the same name. Its pattern must be valid."""
        self.remove(record.name)
        self._records[record.name] = record
        self._ranked.append((Pattern(record.pattern), record))
        self._ranked.sort(key=lambda each: precedence(each[1]))

    def remove(self, name: str) -> bool:
        """Remove a policy and return whether it existed."""
        if self._records.pop(name, None) is None:
            return False
        self._ranked = [each for each in self._ranked if each[1].name != name]
        return True

    def matches(self, policy: str, name: str) -> bool:
        """Return whether the named policy's pattern matches `name`."""
        return any(each.name == policy and pattern.matches(name) for pattern, each in self._ranked)

    def of_queue(self, name: str) -> PolicyRecord | None:
        """Return the policy that applies to the named queue, or None."""
        return self._first(name, EXCHANGES)

    def of_exchange(self, name: str) -> PolicyRecord | None:
        """Return the policy that applies to the named exchange, or None."""
        return self._first(name, QUEUES)

    def _first(self, name: str, but: str) -> PolicyRecord | None:
        for pattern, record in self._ranked:
            if record.apply_to != but and pattern.matches(name):
                return record
        return None


def precedence(policy: PolicyRecord | PolicyStatus) -> tuple[int, str]:
    """Return a policy's sort key. Among matching policies, the first in this order applies."""
    return -policy.priority, policy.name


def policy_fault(command: PolicySet) -> str:
    """Return an error that names a policy's invalid field, or "" if the policy is valid."""
    if not command.name:
        return "the name must not be empty"
    if command.apply_to not in APPLY_TO:
        return f"apply_to '{command.apply_to}' must be one of {', '.join(APPLY_TO)}"
    if not -NUMBER_MAX <= command.priority <= NUMBER_MAX:
        return f"priority {command.priority} is not between -{NUMBER_MAX} and {NUMBER_MAX}"
    if not command.settings:
        return "at least one setting is required"
    for name, value in command.settings.items():
        if command.has_limits and name in KEY_SETTINGS:
            continue  # already validated by the client's node
        if fault := _setting_fault(command.apply_to, name, value):
            return fault
    try:
        Pattern(command.pattern)
    except PatternFault as fault:
        return f"pattern {fault}"
    return ""


def alternate_fault(value: object) -> str:
    """Return an error for an invalid alternate exchange name, or "" if it is valid."""
    return "" if type(value) is str else f"must be a string, not {describe_type(value)}"


def settings_under(
    arguments: Arguments | None, policy: PolicyRecord | None, *, has_limits: bool
) -> QueueSettings:
    """Return a queue's settings, given its already validated arguments and policy.

    Concurrency and rate limits (`key_limits.py`) take effect only if `has_limits` is true, which
    means that all nodes support them.
    """
    settings = {} if policy is None else policy.settings
    others = (ALTERNATE, *KEY_SETTINGS)
    found = settings_of(
        arguments, {name: value for name, value in settings.items() if name not in others}
    )
    assert isinstance(found, QueueSettings), found
    limits = limits_of(arguments, settings) if has_limits else None
    return found if limits is None else msgspec.structs.replace(found, limits=limits)


def alternate_under(arguments: Arguments | None, policy: PolicyRecord | None) -> str | None:
    """Return the alternate exchange set by an exchange's arguments or policy, or None."""
    for settings in (arguments, policy and policy.settings):
        alternate = (settings or {}).get(ALTERNATE)
        if isinstance(alternate, str):
            return alternate
    return None


def _setting_fault(apply_to: str, name: str, value: object) -> str:
    if name == ALTERNATE and apply_to != QUEUES:
        fault = alternate_fault(value)
        return fault and f"setting '{name}' {fault}"
    if apply_to == EXCHANGES:
        shown = name[:NAME_SHOWN]
        return (
            f"'{shown}' is not a policy setting for exchanges; "
            f"the only valid setting is {ALTERNATE}"
        )
    return setting_error(name, value)
