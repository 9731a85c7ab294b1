"""Actions that list, set and delete policies."""

from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from broker.actions.action import Action, DoneView, Plan, ReadAction, Report, Settings
from broker.actions.policy_effects import PolicyEffects, list_policies, predict_effects
from broker.core.metadata.policy_conflicts import PolicyConflict
from broker.errors import NotFound
from broker.tables import Columns, format_item_table, pairs
from broker.text.formatting import printable
from broker.wire.access import Role
from broker.wire.base import convert_struct
from broker.wire.status import PolicyStatus
lazy from broker.actions.rehearsal import Rehearsal, require_capacity
lazy from broker.client import Client

POLICY: Final = "/policies/{vhost}/{name}"
NAMED_MAX: Final = 5
"""Maximum number of queues named in a confirmation prompt."""


POLICIES: Final[Columns] = {
    "VHOST": lambda each: each.vhost,
    "NAME": lambda each: each.name,
    "PATTERN": lambda each: each.pattern,
    "APPLIES TO": lambda each: each.apply_to,
    "PRIORITY": lambda each: each.priority,
    "SETTINGS": lambda each: pairs(each.settings),
}


class PolicySetView(DoneView, frozen=True, kw_only=True):
    """Confirmation that a policy was stored. Conflicts may keep it from applying everywhere."""

    conflicts: list[PolicyConflict]  #: where this policy shadows another, or is shadowed
    warnings: list[str]  #: about conflicts, exempt messages, and a policy that matches nothing


class ListPolicies(ReadAction):
    """List the policies in all virtual hosts."""

    command = "policy list"
    path = "/policies"
    operation_name = "listPolicies"

    def act(self, client: Client) -> list[PolicyStatus]:
        return list_policies(client)

    def text(self, answer: list[PolicyStatus]) -> str:
        return format_item_table(answer, POLICIES)


class SetPolicy(Action):
    """Set a policy for the queues and exchanges whose names match a pattern.

    The policy replaces any policy of the same name and applies immediately, including to existing
    queues. However, message-ttl and a queue's first max-length-bytes apply only to later messages.
    PATTERN is a regular expression that may match any part of a name.

    Policies are not merged: if several match, only the one with the highest priority applies. The
    output names every queue and exchange on which this policy is shadowed or shadows another.

    \b
      raftmq policy set ttl '^celery' message-ttl=1h max-length=100000
      raftmq policy set dead '^orders$' '{"dead-letter-exchange": "dlx"}'

    Queue settings: message-ttl, expires, deduplication-window (milliseconds, or 90s, 15m, 1h, 1d),
    max-length, max-length-bytes (bytes, or 10MB, 10MiB), overflow (drop-head, reject-publish,
    reject-publish-dlx), dead-letter-exchange, dead-letter-routing-key, delivery-limit, paused (true
    or false), running, running-per-key, rate and rate-per-key (such as 50/s, 60/m, 1/5s),
    rate-margin (a duration). Exchange settings: alternate-exchange.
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
        str, Meta(description="A regular expression that may match any part of a name.")
    ]
    settings: Settings
    apply_to: Annotated[
        Literal["queues", "exchanges", "all"],
        Meta(description="Whether the policy applies to queues, exchanges or both."),
    ] = "queues"
    priority: Annotated[
        int,
        Meta(
            ge=-(1 << 31),
            lt=1 << 31,
            description="If several policies match, the one with the highest priority applies.",
        ),
    ] = 0

    def plan(self, client: Client) -> Plan:
        effects = self._effects(client)
        text, losing = f"set policy '{self.name}'", effects.drops_from
        if losing:
            more = f" and {len(losing) - NAMED_MAX:,} more" if len(losing) > NAMED_MAX else ""
            names = printable(", ".join(losing[:NAMED_MAX]))
            text += f", which immediately drops messages from {names}{more}"
        if notes := [*effects.exemptions, *map(str, effects.conflicts)]:
            text += f" ({' '.join(notes)})"
        shown = {"policy": self.name, "drops_from": losing, **_json_fields(_result(effects))}
        return Plan(text, shown, is_harmless=not losing)

    def rehearse(self, client: Client) -> None:
        existing = {(each.vhost, each.name) for each in client.policies()}
        rehearsal = Rehearsal(client)
        rehearsal.set_policy(self.name, self.pattern, self.settings, self.apply_to, self.priority)
        if (client.address.vhost, self.name) not in existing:
            require_capacity(rehearsal.allowance, {"policies_max": 1})

    def act(self, client: Client) -> PolicySetView:
        # Predict the effects first. If that query failed after the policy was stored, the error
        # would wrongly suggest that the policy had been rejected.
        effects = self._effects(client)
        client.set_policy(self.name, self.pattern, self.settings, self.apply_to, self.priority)
        return _result(effects)

    def report(self, client: Client, answer: PolicySetView) -> Report:
        done = f"set policy '{self.name}': {pairs(self.settings)}"
        return Report([done, *answer.warnings], _json_fields(answer))

    def _effects(self, client: Client) -> PolicyEffects:
        return predict_effects(
            client, [convert_struct(PolicyStatus, self, vhost=client.address.vhost)]
        )


def _result(effects: PolicyEffects) -> PolicySetView:
    return PolicySetView(conflicts=effects.conflicts, warnings=effects.warnings())


def _json_fields(result: PolicySetView) -> dict[str, Any]:
    return {"conflicts": result.conflicts, "warnings": result.warnings}


class DeletePolicy(Action):
    """Delete a policy. The matching policy with the next highest priority then applies."""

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
        return Report(f"deleted policy '{self.name}'", {"policy": self.name})


ACTIONS: Final = (ListPolicies, SetPolicy, DeletePolicy)
