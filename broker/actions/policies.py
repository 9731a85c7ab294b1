"""Lists policies, sets and deletes them."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from broker.actions.action import Action, DoneView, Plan, ReadAction, Report, Settings
from broker.errors import NotFound
from broker.metadata.pattern import Pattern, PatternFault
from broker.tables import Columns, pairs, table_of
from broker.wire.access import Role
from broker.wire.status import PolicyStatus, QueueStatus

if TYPE_CHECKING:
    from broker.client import Client

POLICY: Final = "/policies/{vhost}/{name}"
NAMED_MAX: Final = 5
"""Most queues that a question names."""


POLICIES: Final[Columns] = {
    "VHOST": lambda each: each.vhost,
    "NAME": lambda each: each.name,
    "PATTERN": lambda each: each.pattern,
    "APPLIES TO": lambda each: each.apply_to,
    "PRIORITY": lambda each: each.priority,
    "SETTINGS": lambda each: pairs(each.settings),
}


class ListPolicies(ReadAction):
    """List the policies of all virtual hosts."""

    command = "policy list"
    path = "/policies"
    operation_name = "listPolicies"

    def act(self, client: Client) -> list[PolicyStatus]:
        return msgspec.convert(client.inspect("policies"), list[PolicyStatus])

    def text(self, answer: list[PolicyStatus]) -> str:
        return table_of(answer, POLICIES)


class SetPolicy(Action):
    """Set a policy for the queues and exchanges whose names match a pattern.

    It replaces a policy of the same name. It applies at once, also to existing queues. PATTERN is
    a regular expression that matches a part of the name.

    \b
      raftmq policy set ttl '^celery' message-ttl=1h max-length=100000
      raftmq policy set dead '' '{"dead-letter-exchange": "dlx"}'

    Settings of queues: message-ttl, expires, deduplication-window (milliseconds, or 90s, 15m, 1h,
    1d), max-length, max-length-bytes (or 10MB, 10MiB), overflow (drop-head, reject-publish,
    reject-publish-dlx), dead-letter-exchange, dead-letter-routing-key, delivery-limit, paused (true
    or false), running, running-per-key, rate and rate-per-key (as in 50/s, 60/m, 1/5s), rate-margin
    (a time). Of exchanges: alternate-exchange.
    """

    command = "policy set"
    method = "PUT"
    path = POLICY
    role = Role.OPERATOR
    asks = True
    asks_scripts = False
    body_name = "NewPolicy"

    name: str
    pattern: Annotated[
        str,
        Meta(
            max_length=1024,
            description="A regular expression for a part of the names to which it applies.",
        ),
    ]
    settings: Settings
    apply_to: Annotated[
        Literal["queues", "exchanges", "all"], Meta(description="Queues, exchanges or both.")
    ] = "queues"
    priority: Annotated[
        int,
        Meta(
            ge=-(1 << 31),
            lt=1 << 31,
            description="If several policies match, the highest priority counts.",
        ),
    ] = 0

    def plan(self, client: Client) -> Plan:
        losing = []
        if self.apply_to != "exchanges":
            seen = msgspec.convert(client.inspect("queues"), list[QueueStatus])
            own = [each for each in seen if each.vhost == client.address.vhost]
            losing = dropped_at_once(own, self.pattern, self.settings)
        text = f"set policy '{self.name}'"
        if losing:
            more = f" and {len(losing) - NAMED_MAX:,} more" if len(losing) > NAMED_MAX else ""
            text += f", which at once drops messages from {', '.join(losing[:NAMED_MAX])}{more}"
        return Plan(text, {"policy": self.name, "drops_from": losing}, is_harmless=not losing)

    def act(self, client: Client) -> DoneView:
        client.set_policy(self.name, self.pattern, self.settings, self.apply_to, self.priority)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        return Report(f"policy '{self.name}' is set: {pairs(self.settings)}")


def dropped_at_once(queues: list[QueueStatus], pattern: str, values: dict[str, Any]) -> list[str]:
    """Return the queues that lose messages by such a policy: they are too old, or too many."""
    try:
        matches = Pattern(pattern).matches
    except PatternFault:
        return []  # the cluster says what is wrong with it
    age_ms, count, in_bytes = (
        value if type(value := values.get(name)) is int else inf
        for name in ("message-ttl", "max-length", "max-length-bytes")
    )
    if values.get("overflow", "drop-head") != "drop-head":
        count = in_bytes = inf
    return [
        seen.name
        for seen in queues
        if matches(seen.name)
        and (
            (seen.oldest_age_s or 0) * 1000 > age_ms
            or seen.ready > count
            or (seen.ready_bytes or 0) > in_bytes
        )
    ]


class DeletePolicy(Action):
    """Delete a policy. The next policy that matches takes its place."""

    command = "policy delete"
    method = "DELETE"
    path = POLICY
    role = Role.OPERATOR
    asks = True
    asks_scripts = False

    name: str

    def plan(self, client: Client) -> Plan:
        vhost = client.address.vhost
        for seen in client.policies():
            if (seen.vhost, seen.name) == (vhost, self.name):
                what = f"{seen.apply_to} '{seen.pattern}': {pairs(seen.settings)}"
                return Plan(f"delete policy '{self.name}' ({what})", {"policy": self.name})
        raise NotFound(f"there is no policy '{self.name}' in virtual host '{vhost}'")

    def act(self, client: Client) -> DoneView:
        client.delete_policy(self.name)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        return Report(f"policy '{self.name}' is deleted", {"policy": self.name})


ACTIONS: Final = (ListPolicies, SetPolicy, DeletePolicy)
