"""Lists exchanges, bindings, policies and paused tasks for the `Inspect` operation."""

from collections.abc import Iterator
from typing import Any

import msgspec

from broker.core.metadata.topology import Topology
from broker.wire import commands as c
from broker.wire.base import convert_struct, describe_type, displayable_table
from broker.wire.set_aside import PAUSED_TASKS
from broker.wire.status import BindingStatus, ExchangeStatus, PolicyStatus, WholeArguments

FILTERS = {
    "exchanges": ("vhost",),
    "bindings": ("vhost", "exchange", "queue"),
    "policies": ("vhost",),
    "arguments": ("vhost",),
    PAUSED_TASKS: ("vhost",),
}
"""The available listings and the fields by which each can be filtered."""


def filter_fault(valid: tuple[str, ...], arguments: c.Arguments | None) -> str:
    """Return an error for an invalid listing filter, or "" if it is valid."""
    for name, value in (arguments or {}).items():
        if name not in valid:
            return f"unknown argument '{name}'; valid arguments are {', '.join(valid)}"
        if type(value) is not str:
            return f"argument '{name}' must be a string, not {describe_type(value)}"
    return ""


def listed(topology: Topology, what: str, arguments: c.Arguments | None) -> list[Any]:
    """Return a listing as plain data, filtered by `arguments`, which must pass `filter_fault`."""
    wanted = arguments or {}
    vhosts = [wanted["vhost"]] if "vhost" in wanted else topology.vhosts()
    rows: list[Any] = []
    if what == PAUSED_TASKS:  # a virtual host can have these without any declarations
        rows, vhosts = list(topology.task_pauses), []
    for vhost in vhosts:
        match what:
            case "exchanges":
                rows += _exchanges(topology, vhost)
            case "policies":
                rows += _policies(topology, vhost)
            case "arguments":
                rows += _whole_arguments(topology, vhost)
            case _:
                rows += _bindings(topology, vhost)
    plain = map(msgspec.to_builtins, rows)
    return [row for row in plain if all(row[name] == value for name, value in wanted.items())]


def _exchanges(topology: Topology, vhost: str) -> Iterator[ExchangeStatus]:
    for record in topology.exchanges(vhost):
        arguments, policy = displayable_table(record.arguments), topology.policy_of(record)
        yield convert_struct(ExchangeStatus, record, arguments=arguments, policy=policy)


def _bindings(topology: Topology, vhost: str) -> Iterator[BindingStatus]:
    for binding in topology.bindings(vhost):
        record = topology.queue_by_id(binding.queue)
        queue = "" if record is None else record.name
        yield convert_struct(
            BindingStatus, binding, queue=queue, arguments=displayable_table(binding.arguments)
        )


def _whole_arguments(topology: Topology, vhost: str) -> Iterator[WholeArguments]:
    """Yield a declaration's full arguments wherever other listings show them shortened."""
    declared: list[tuple[str, tuple[str, ...], c.Arguments | None]] = [
        ("exchange", (each.name,), each.arguments) for each in topology.exchanges(vhost)
    ]
    declared += [
        ("queue", (each.name,), each.arguments) for each in topology.queues() if each.vhost == vhost
    ]
    for each in topology.bindings(vhost):
        record = topology.queue_by_id(each.queue)
        ends = each.exchange, each.routing_key, record.name if record else "", each.destination
        declared.append(("binding", ends, each.arguments))
    for kind, names, arguments in declared:
        seen = displayable_table(arguments)
        if seen != (arguments or {}):
            packed = msgspec.msgpack.encode(arguments)
            yield WholeArguments(vhost=vhost, kind=kind, names=names, shown=seen, packed=packed)


def _policies(topology: Topology, vhost: str) -> Iterator[PolicyStatus]:
    return (convert_struct(PolicyStatus, policy) for policy in topology.policies(vhost))
