"""Validates operations on fairness keys and turns them into commands and queries."""

from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.run_records import logged_run_record
from broker.errors import Code
from broker.services.queues.task_headers import task_headers
from broker.wire import commands as c
from broker.wire import keys as wire
from broker.wire import plans
from broker.wire.base import MEMORY_SHARD, convert_struct
from broker.wire.commands import encode
from broker.wire.features import Release
from broker.wire.key_limits import RUNNING_MAX, extract_limits, limits_error, rate_of
from broker.wire.task_ends import HOLD, decode_end, outcome_of

_PACKED_KEY: Final = msgspec.msgpack.encode(wire.KEY)


class KeyPlanner:
    """Plans the commands and queries for fairness keys."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._topology = cluster, cluster.topology

    def logged_options(self, operation: p.Publish) -> dict[str, Any] | None:
        """Return the message options to write to the log, with the fairness key if present."""
        # Hot path: a message without a key costs only one byte search of its headers.
        if operation.payload.find(_PACKED_KEY, 0, self._cluster.config.header_bytes_max + 1) < 0:
            return operation.options
        key = task_headers(operation.payload).key
        if key is None or key == "":
            return operation.options
        if fault := wire.key_error(key):
            raise plans.OperationRefused(Code.PRECONDITION_FAILED, f"header {wire.KEY} {fault}")
        return {**(operation.options or {}), wire.KEY_LOGGED: str(key)}

    def has_limits(self, caller: plans.Caller, operation: p.DeclareQueue) -> bool:
        """Return whether a queue declaration sets concurrency or rate limits that take effect.

        Raise `OperationRefused` if a new queue's limits are invalid.
        """
        if operation.passive or not extract_limits(operation.arguments, "x-"):
            return False
        fault = limits_error(operation.arguments, "x-")
        # An earlier release may have declared the queue with these arguments, so redeclaring an
        # existing queue must not fail.
        if fault and self._topology.queue_named(caller.vhost, operation.name) is None:
            text = f"queue '{operation.name}': {fault}"
            raise plans.OperationRefused(Code.PRECONDITION_FAILED, text)
        return not fault

    def consumer_command(
        self, caller: plans.Caller, operation: p.StartMessage | p.HoldMessage
    ) -> c.Start | c.Hold:
        """Return the command for a consumer's `StartMessage` or `HoldMessage`."""
        if isinstance(operation, p.HoldMessage):
            plans.reject_if(plans.range_error(operation, (("hold_ms", 0, wire.HOLD_MS_MAX),)))
            return convert_struct(c.Hold, operation, caller, end=self._logged_run(operation))
        return convert_struct(c.Start, operation, caller)

    def _logged_run(self, operation: p.HoldMessage) -> bytes:
        """Return the record of a hold's run, or b"" if it is invalid or cannot be stored."""
        cluster, end = self._cluster, decode_end(operation.end)
        if end is None or outcome_of(end) != HOLD or operation.shard == MEMORY_SHARD:
            return b""
        is_supported = cluster.shard_zero.machine.features >= Release.V0_6
        return logged_run_record(cluster, operation.end) if is_supported else b""

    def plan_key_operation(
        self,
        caller: plans.Caller,
        operation: p.SetKey | p.HoldKey | p.ListKeys,
        queue: int,
        place: plans.Place,
    ) -> plans.Plan:
        """Return the plan for changing or listing the fairness keys of a queue."""
        if fault := wire.key_error(operation.key or ""):
            plans.reject_if(f"key {fault}")
        if isinstance(operation, p.ListKeys):
            plans.reject_if(plans.range_error(operation, (("limit", 1, wire.KEYS_LISTED_MAX),)))
            return plans.make_query(
                place, wire.KEYS, convert_struct(wire.KeysQuestion, operation, queue=queue)
            )
        if isinstance(operation, p.SetKey):
            change = convert_struct(
                c.KeyChange, operation, caller, queue=queue, settings=_settings(operation)
            )
        else:
            plans.reject_if(plans.range_error(operation, (("hold_ms", 0, wire.HOLD_MS_MAX),)))
            change = convert_struct(c.KeyChange, operation, caller, queue=queue)
        return [plans.Send(place, encode(change))]

    def plan_purge(
        self, caller: plans.Caller, operation: p.PurgeKey, queue: int, place: plans.Place, by: str
    ) -> plans.Plan:
        """Return the plan for one step of a fairness key's purge, or of its dry run."""
        if fault := wire.key_error(operation.key) if operation.key else "must not be empty":
            plans.reject_if(f"key {fault}")
        if operation.dry_run:
            question = convert_struct(wire.PurgeQuestion, operation, queue=queue)
            return plans.make_query(place, wire.PURGE_PREVIEW, question)
        command = convert_struct(c.KeyPurge, operation, caller, queue=queue, by=by)
        return [plans.Send(place, encode(command))]


def _settings(operation: p.SetKey) -> wire.KeySettings:
    bounds = (("weight", 1, wire.WEIGHT_MAX), ("running", 0, RUNNING_MAX))
    plans.reject_if(plans.range_error(operation, bounds))
    rate = rate_of(operation.rate) if operation.rate else None
    if isinstance(rate, str):
        raise plans.OperationRefused(Code.INVALID_ARGUMENT, f"rate {rate}")
    return wire.KeySettings(operation.weight, operation.running or None, rate)
