"""Validates fairness key operations, and logs them only once all nodes support the feature."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.cluster.cluster import Cluster
from broker.errors import Code
from broker.wire import commands as c
from broker.wire import keys as wire
from broker.wire import plans
from broker.wire.base import converted
from broker.wire.commands import encode
from broker.wire.features import Feature
from broker.wire.key_limits import RUNNING_MAX, limits_fault, named_limits, rate_of

_PACKED_KEY: Final = msgspec.msgpack.encode(wire.KEY)


class _Headers(msgspec.Struct):
    key: Any = msgspec.field(default=None, name=wire.KEY)


class _Content(msgspec.Struct, array_like=True):
    """A `Content` of which only the fairness key header is decoded."""

    properties: msgspec.Raw
    headers: _Headers
    body: msgspec.Raw


_content = msgspec.msgpack.Decoder(_Content)


class KeyPlans:
    """Plans the commands and queries for fairness keys."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._topology = cluster, cluster.topology

    def _too_early(self) -> str:
        """Return why fairness keys cannot be used yet, or "" if they can."""
        cluster = self._cluster
        return "" if cluster.uses(Feature.KEYS) else cluster.lacks(Feature.KEYS)

    def _require(self) -> None:
        if why := self._too_early():
            raise plans.OperationRefused(Code.PRECONDITION_FAILED, why)

    def logged_options(self, operation: p.Publish) -> dict[str, Any] | None:
        """Return the options to log for a message, including its fairness key if it has a key.

        While any node runs an earlier version, the message is logged without its key.
        """
        # Hot path: a message without a key costs only one byte search of its headers.
        if operation.payload.find(_PACKED_KEY, 0, self._cluster.config.header_bytes_max + 1) < 0:
            return operation.options
        try:
            key = _content.decode(operation.payload).headers.key
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return operation.options  # the payload is not a `Content`
        if key is None or key == "":
            return operation.options
        if fault := wire.key_fault(key):
            raise plans.OperationRefused(Code.PRECONDITION_FAILED, f"header {wire.KEY} {fault}")
        if self._too_early():
            return operation.options
        return {**(operation.options or {}), wire.KEY_LOGGED: str(key)}

    def has_limits(self, caller: plans.Caller, operation: p.DeclareQueue) -> bool:
        """Return whether a declaration sets limits that take effect.

        Raise `OperationRefused` if a new queue's limits are invalid or not supported yet.
        """
        if operation.passive or not named_limits(operation.arguments, "x-"):
            return False
        fault = limits_fault(operation.arguments, "x-") or self._too_early()
        # If the queue exists despite the error, an earlier release declared it.
        if fault and self._topology.queue_named(caller.vhost, operation.name) is None:
            text = f"queue '{operation.name}': {fault}"
            raise plans.OperationRefused(Code.PRECONDITION_FAILED, text)
        return not fault

    def of_consumer(
        self, caller: plans.Caller, operation: p.StartMessage | p.HoldMessage
    ) -> c.Start | c.Hold:
        """Return the command for a consumer's `StartMessage` or `HoldMessage`."""
        if isinstance(operation, p.HoldMessage):
            plans.refuse_if(plans.number_fault(operation, (("hold_ms", 0, wire.HOLD_MS_MAX),)))
        self._require()
        if isinstance(operation, p.HoldMessage):
            return converted(c.Hold, operation, caller)
        return converted(c.Start, operation, caller)

    def on_queue(
        self,
        caller: plans.Caller,
        operation: p.SetKey | p.HoldKey | p.ListKeys,
        queue: int,
        place: plans.Place,
    ) -> plans.Plan:
        """Return the plan for changing or listing the fairness keys of a queue."""
        if fault := wire.key_fault(operation.key or ""):
            plans.refuse_if(f"key {fault}")
        if isinstance(operation, p.ListKeys):
            plans.refuse_if(plans.number_fault(operation, (("limit", 1, wire.KEYS_LISTED_MAX),)))
            if self._too_early():
                return p.Replied(operation.seq, wire.KeysView())
            return plans.ask(place, wire.KEYS, converted(wire.KeysQuestion, operation, queue=queue))
        if isinstance(operation, p.SetKey):
            change = converted(
                c.KeyChange, operation, caller, queue=queue, settings=_settings(operation)
            )
        else:
            plans.refuse_if(plans.number_fault(operation, (("hold_ms", 0, wire.HOLD_MS_MAX),)))
            change = converted(c.KeyChange, operation, caller, queue=queue)
        self._require()
        return [plans.Send(place, encode(change))]


def _settings(operation: p.SetKey) -> wire.KeySettings:
    bounds = (("weight", 1, wire.WEIGHT_MAX), ("running", 0, RUNNING_MAX))
    plans.refuse_if(plans.number_fault(operation, bounds))
    rate = rate_of(operation.rate) if operation.rate else None
    if isinstance(rate, str):
        raise plans.OperationRefused(Code.INVALID_ARGUMENT, f"rate {rate}")
    return wire.KeySettings(operation.weight, operation.running or None, rate)
