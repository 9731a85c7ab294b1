"""Actions that show, create, delete, pause and resume queues."""

from typing import Annotated, ClassVar, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Arguments, CheckedView, DoneView, Plan, ReadAction, Report
from broker.actions.fields import ONLY_HTTP
from broker.actions.queues_as_text import queue_text
from broker.actions.shell_words import command_line
from broker.errors import ConfigError, NotFound, PreconditionFailed, RaftMQError, ResourceLocked
from broker.text.formatting import count_text
from broker.wire.access import Role
from broker.wire.base import displayable_table, equivalent
from broker.wire.rate_spellings import with_canonical_rates
from broker.wire.settings import with_ignored_from, without_unlimited
from broker.wire.status import QueueStatus
lazy from broker.client import Client
lazy from broker.client.queues.statuses import own_queues, require_counts

QUEUE: Final = "/queues/{vhost}/{name}"


class QueueDeclared(msgspec.Struct, frozen=True):
    """The state of a queue after it was declared."""

    name: str
    ready: int
    consumers: int
    ignored: list[str] = []  #: the given arguments that the existing queue does not have


class Removed(msgspec.Struct, frozen=True):
    """The result of deleting a queue."""

    messages: int  #: number of ready, scheduled and parked messages that were deleted


def queue_status(client: Client, name: str) -> QueueStatus:
    """Return the status of a queue in the client's virtual host."""
    if found := own_queues(client, name):
        return found[0]
    vhost = client.address.vhost
    raise NotFound(f"there is no queue '{name}' in virtual host '{vhost}'")


def _changeable_status(client: Client, name: str) -> QueueStatus:
    if (seen := queue_status(client, name)).exclusive:
        raise ResourceLocked(f"queue '{name}' is exclusive to another session")
    return seen


class ShowQueue(ReadAction):
    """Show a queue's message counts and rates.

    If messages are not being delivered, the output explains why and suggests a command.
    """

    command = "queue show"
    path = QUEUE
    operation_name = "getQueue"

    name: str

    def act(self, client: Client) -> QueueStatus:
        return queue_status(client, self.name)

    def text(self, answer: QueueStatus) -> str:
        return queue_text(answer)


class CreateQueue(Action):
    """Create a queue, unless it already exists.

    An existing queue keeps its arguments. Exits with 1 if it lacks a given one.
    """

    command = "queue create"
    method = "PUT"
    path = QUEUE
    role = Role.APP
    operation_name = "declareQueue"
    body_name = "NewQueue"
    record = "declare queue"
    is_routine = True

    name: str
    arguments: Arguments = msgspec.field(default_factory=dict)
    durable: Annotated[
        bool, Meta(description="Whether the queue survives a node restart."), ONLY_HTTP
    ] = True
    auto_delete: Annotated[
        bool,
        Meta(description="Delete the queue when its last consumer disconnects."),
        ONLY_HTTP,
    ] = False

    def act(self, client: Client) -> QueueDeclared:
        if not self.name:
            raise ConfigError("a queue must have a name")
        declared = client.declare_queue(
            self.name,
            durable=self.durable,
            auto_delete=self.auto_delete,
            arguments=self.arguments or None,
        )
        return QueueDeclared(*declared, self._ignored_arguments(client))

    def _ignored_arguments(self, client: Client) -> list[str]:
        given = with_ignored_from({}, without_unlimited(self.arguments) or {})
        if not given:
            return []
        rows = client.inspect("queues", vhost=client.address.vhost, name=self.name)
        stored = with_canonical_rates(rows[0]["arguments"], "x-") if rows else given
        wanted = displayable_table(with_canonical_rates(given, "x-"))
        return [name for name, value in wanted.items() if not equivalent(stored.get(name), value)]

    def report(self, client: Client, answer: QueueDeclared) -> Report:
        shown = {"name": answer.name, "messages": answer.ready, "consumers": answer.consumers}
        if not answer.ignored:
            return Report(f"declared queue '{self.name}'", shown)
        text = (
            f"queue '{self.name}' already exists, and keeps its own value of "
            f"{', '.join(answer.ignored)}: only the start of a worker changes arguments"
        )
        return Report(text, {**shown, "ignored": answer.ignored}, is_incomplete=True)


class DeleteQueue(Action):
    """Delete a queue, including its messages and bindings."""

    command = "queue delete"
    method = "DELETE"
    path = QUEUE
    role = Role.APP
    asks = True
    counted = ("messages",)

    name: str
    if_empty: Annotated[
        bool,
        Meta(description="Delete the queue only if it has no ready, scheduled or parked messages."),
    ] = False
    if_unused: Annotated[
        bool, Meta(description="Delete the queue only if it has no consumers.")
    ] = False

    def plan(self, client: Client) -> Plan:
        seen = require_counts(queue_status(client, self.name))
        inside = seen.ready + seen.scheduled + seen.checked_out + seen.parked
        with_what = f"{count_text(inside, 'message')} and {seen.consumers:,} consumers"
        return Plan(f"delete queue '{self.name}' with {with_what}", {"messages": inside})

    def rehearse(self, client: Client) -> None:
        seen = _changeable_status(client, self.name)
        if self.if_unused and seen.consumers:
            consumers = count_text(seen.consumers, "consumer")
            raise PreconditionFailed(f"the queue is still in use by {consumers}")
        if self.if_empty and (count := seen.ready + seen.scheduled + seen.parked):
            messages = count_text(count, "message")
            raise PreconditionFailed(f"the queue is not empty: it has {messages}")

    def act(self, client: Client) -> Removed:
        client.declare_queue(self.name, passive=True)  # fail on a mistyped name
        return Removed(
            client.delete_queue(self.name, if_empty=self.if_empty, if_unused=self.if_unused)
        )

    def report(self, client: Client, answer: Removed) -> Report:
        messages = count_text(answer.messages, "message")
        text = f"deleted queue '{self.name}' with {messages} (ready, scheduled or parked)"
        return Report(text, {"messages": answer.messages})


class PauseQueue(Action):
    """Pause a queue, so that it accepts messages but does not deliver them.

    Workers finish the tasks that they already have, and the pause survives restarts. Limits still
    apply: messages expire, and a full queue drops or rejects messages. To pause many queues, use a
    policy with paused=true.
    """

    command = "queue pause"
    method = "POST"
    path = f"{QUEUE}/pause"
    role = Role.OPERATOR
    recorded: ClassVar[dict[str, bool]] = {"paused": True}

    name: str

    def plan(self, client: Client) -> Plan:
        return Plan(
            f"pause queue '{self.name}'", {"paused": queue_status(client, self.name).is_paused}
        )

    def rehearse(self, client: Client) -> None:
        _changeable_status(client, self.name)

    def act(self, client: Client) -> DoneView:
        client.pause_queue(self.name)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        again = command_line("queue resume", self.name)
        text = (
            f"queue '{self.name}' is paused: it accepts messages but does not deliver them until "
            f"you run `{again}`"
        )
        return Report(text, {"paused": True})


class ResumeQueue(Action):
    """Resume delivery from a paused queue.

    Exits with 1 if a policy or a restore still pauses the queue.
    """

    command = "queue resume"
    method = "POST"
    path = f"{QUEUE}/resume"
    role = Role.OPERATOR
    record = "pause queue"
    recorded: ClassVar[dict[str, bool]] = {"paused": False}

    name: str

    def plan(self, client: Client) -> Plan:
        return Plan(
            f"resume queue '{self.name}'", {"paused": queue_status(client, self.name).is_paused}
        )

    def rehearse(self, client: Client) -> None:
        _changeable_status(client, self.name)

    def act(self, client: Client) -> CheckedView:
        client.resume_queue(self.name)
        seen, reason = queue_status(client, self.name), ""
        if seen.paused_by_restore:
            reason = (
                f"queue '{self.name}' is still paused, because all delivery is paused after a "
                "restore: run `raftmq cluster resume`"
            )
        elif seen.is_paused:
            reason = (
                f"policy '{seen.policy}' still pauses queue '{self.name}': change it with `raftmq "
                "policy set`, or delete it"
            )
        return CheckedView(1, bool(reason), reason)

    def report(self, client: Client, answer: CheckedView) -> Report:
        if answer.incomplete:
            raise RaftMQError(answer.reason)
        ready = count_text(queue_status(client, self.name).ready, "message")
        return Report(f"resumed queue '{self.name}', {ready} ready", {"paused": False})


ACTIONS: Final = (ShowQueue, CreateQueue, DeleteQueue, PauseQueue, ResumeQueue)
