"""Actions that create and remove bindings."""

from typing import Annotated, ClassVar, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Arguments, CheckedView, Report
from broker.errors import RaftMQError
from broker.wire.access import Role
from broker.wire.status import BindingStatus
lazy from broker.client import Client

RoutingKey = Annotated[str, Meta(description="The routing key or pattern of the binding.")]
Source = Annotated[str, Meta(description="The source exchange.")]


class Binding(Action):
    """Base class of the bind and unbind actions.

    The command name selects the `Client` method: `queue bind` calls `bind_queue`.
    """

    method = "POST"
    role = Role.APP
    is_routine = True
    source_field: ClassVar[str]  #: name of the field that holds the source exchange

    name: str
    routing_key: RoutingKey = ""
    arguments: Arguments = msgspec.field(default_factory=dict)

    def act(self, client: Client) -> CheckedView:
        kind, verb = self.command.split()
        change = getattr(client, f"{verb}_{kind}")
        change(self.name, self._source, self.routing_key, arguments=self.arguments or None)
        if verb == "unbind" and self._has_binding(client, kind):
            reason = (
                f"{kind} '{self.name}' is still bound to exchange '{self._source}' with this "
                "routing key and other arguments: see `raftmq exchange bindings`"
            )
            return CheckedView(1, True, reason)
        return CheckedView(1)

    def _has_binding(self, client: Client, kind: str) -> bool:
        """Return whether a binding remains that differs from this one only in its arguments.

        A caller that names arguments has chosen among such bindings.
        """
        wanted = client.address.vhost, self._source, self.routing_key, self.name
        return not self.arguments and any(
            each.arguments and (each.vhost, each.exchange, each.routing_key, target) == wanted
            for each in msgspec.convert(client.inspect("bindings"), list[BindingStatus])
            for target in [each.queue if kind == "queue" else each.destination]
        )

    def report(self, client: Client, answer: CheckedView) -> Report:
        if answer.incomplete:
            raise RaftMQError(answer.reason)
        kind, verb = self.command.split()
        text = f"is bound to exchange '{self._source}'"
        if verb == "unbind":
            text = f"is no longer bound to exchange '{self._source}' with this routing key"
        shown = {kind: self.name, self.source_field: self._source, "routing_key": self.routing_key}
        return Report(f"{kind} '{self.name}' {text}", shown)

    @property
    def _source(self) -> str:
        return str(getattr(self, self.source_field))


class BindQueue(Binding, kw_only=True):
    """Bind a queue to an exchange, so that it receives matching messages."""

    command = "queue bind"
    path = "/queues/{vhost}/{name}/bind"
    source_field = "exchange"

    exchange: Source


class UnbindQueue(BindQueue):
    """Remove a queue's binding to an exchange, if one exists with this routing key."""

    command = "queue unbind"
    path = "/queues/{vhost}/{name}/unbind"


class BindExchange(Binding, kw_only=True):
    """Bind an exchange to a source exchange, so that it receives matching messages."""

    command = "exchange bind"
    path = "/exchanges/{vhost}/{name}/bind"
    source_field = "source"

    source: Source


class UnbindExchange(BindExchange):
    """Remove an exchange's binding to a source exchange, if one exists with this routing key."""

    command = "exchange unbind"
    path = "/exchanges/{vhost}/{name}/unbind"


ACTIONS: Final = (BindQueue, UnbindQueue, BindExchange, UnbindExchange)
