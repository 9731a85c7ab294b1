"""Decides what an application's arguments change on a queue or exchange.

An argument belongs to the application that named it last, and only that application removes it by
no longer naming it. A rollback therefore restores the former arguments, whereas another service
that merely names the queue changes nothing.
"""

from typing import Final, NamedTuple

from broker.core.metadata import routing
from broker.core.metadata.headers import condition_fault
from broker.core.metadata.policies import ALTERNATE, alternate_fault
from broker.core.metadata.records import Owners, QueueRecord
from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.wire.arguments import EXCHANGE_TYPE, QUEUE_ARGUMENTS, AppliedArguments, ArgumentsApply
from broker.wire.base import Arguments, equivalent
from broker.wire.key_limits import limits_error
from broker.wire.metadata import QueueFlag
from broker.wire.settings import settings_of

DEFAULT_KIND: Final = "direct"


class ArgumentsChange(NamedTuple):
    """The outcome of an `ArgumentsApply`, before it is stored."""

    reply: AppliedArguments
    arguments: Arguments  #: all of them, including those that have no effect
    owners: Owners
    has_new_owners: bool

    @property
    def has_new_values(self) -> bool:
        return not equivalent(self.reply.before, self.reply.after)


def queue_change(
    record: QueueRecord, owners: Owners, command: ArgumentsApply
) -> ArgumentsChange | Refusal:
    """Return what a command would change on a queue, or a rejection if a value is invalid."""
    auto_delete = bool(record.flags & QueueFlag.AUTO_DELETE)
    change = _merge(record.arguments or {}, owners, command, QUEUE_ARGUMENTS, auto_delete)
    before, after = change.reply.before, change.reply.after
    # An earlier release may have stored invalid rate limits, which have no effect.
    new = {name: value for name, value in after.items() if not equivalent(before.get(name), value)}
    if isinstance(fault := limits_error(new, "x-") or settings_of(after), str):
        return Refusal(Code.INVALID_ARGUMENT, f"queue '{record.name}': {fault}")
    return change


def exchange_change(
    exchange: routing.Exchange, command: ArgumentsApply
) -> ArgumentsChange | Refusal:
    """Return what a command would change on an exchange, or a rejection if a value is invalid.

    The type is part of the reply, but not of `ArgumentsChange.arguments`.
    """
    record = exchange.record
    if record.name in routing.PREDECLARED:
        text = f"the predeclared exchange '{record.name}' cannot be changed"
        return Refusal(Code.ACCESS_REFUSED, text)
    stored = record.arguments or {}
    current = {name: stored[name] for name in (ALTERNATE,) if name in stored}
    if record.kind != DEFAULT_KIND:
        current[EXCHANGE_TYPE] = record.kind
    names = (ALTERNATE, EXCHANGE_TYPE)
    change = _merge(current, exchange.owners, command, names, record.auto_delete)
    after = change.reply.after
    if fault := _exchange_fault(exchange, after):
        return Refusal(Code.INVALID_ARGUMENT, f"exchange '{record.name}': {fault}")
    arguments = {name: value for name, value in stored.items() if name != ALTERNATE}
    if ALTERNATE in after:
        arguments[ALTERNATE] = after[ALTERNATE]
    return change._replace(arguments=arguments)


def _exchange_fault(exchange: routing.Exchange, arguments: Arguments) -> str:
    if ALTERNATE in arguments and (fault := alternate_fault(arguments[ALTERNATE])):
        return f"argument '{ALTERNATE}' {fault}"
    kind = arguments.get(EXCHANGE_TYPE, DEFAULT_KIND)
    if kind not in routing.KINDS:
        return f"the type must be one of {', '.join(routing.KINDS)}"
    if kind == "headers":
        # `min`, because a replica that was restored may have the bindings in another order.
        faults = (condition_fault(each) for _, _, each in exchange.all_bindings())
        if fault := min(filter(None, faults), default=""):
            return f"in one of its bindings, {fault}"
    return ""


def _merge(
    current: Arguments,
    owners: Owners,
    command: ArgumentsApply,
    names: tuple[str, ...],
    auto_delete: bool,
) -> ArgumentsChange:
    """Combine the current arguments with the command's. Only those in `names` can change."""
    before = {name: current[name] for name in names if name in current}
    after: Arguments = {}
    new_owners: Owners = {}
    for name in names:
        if name in command.arguments:
            if command.arguments[name] is not None:
                after[name], new_owners[name] = command.arguments[name], command.application
        elif name in before and owners.get(name) != command.application:
            after[name] = before[name]
            if name in owners:
                new_owners[name] = owners[name]
    if (
        "x-dead-letter-exchange" not in after
        and "x-dead-letter-routing-key" not in command.arguments
    ):
        after.pop("x-dead-letter-routing-key", None)  # it is invalid by itself
        new_owners.pop("x-dead-letter-routing-key", None)
    others = {name: value for name, value in current.items() if name not in names}
    unowned = [name for name in after if name not in new_owners]
    reply = AppliedArguments(before, after, unowned, auto_delete)
    return ArgumentsChange(reply, others | after, new_owners, new_owners != owners)
