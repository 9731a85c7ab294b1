"""Validates changes for a dry run, with the code that the cluster would run for them."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.client import Client
from broker.client.access import AccessCalls
from broker.client.queues.topology import TopologyCalls
from broker.client.session.checks import check_sendable
from broker.client.session.sender import Build
from broker.config import Config
from broker.core.metadata.topology import Topology
from broker.core.metadata.users import user_error
from broker.core.sessions.checks import check_fields, grants_error
from broker.core.sessions.roles import MINIMUM_ROLE
from broker.core.shard.contract import Context, Refusal
from broker.core.shard.limits import LIMIT_MAX, Limits
from broker.errors import AccessRefused, Code, InvalidArgument, ResourceExhausted, refusal
from broker.wire import commands as c
from broker.wire.access import ALLOWANCE, Allowance, Role
from broker.wire.base import convert_struct
from broker.wire.key_limits import extract_limits, limits_error
from broker.wire.plans import Caller, OperationRefused
from broker.wire.rate_spellings import with_canonical_rates
from broker.wire.set_aside import PausedTask

_UNCOUNTED: Final = Limits(
    LIMIT_MAX, LIMIT_MAX, LIMIT_MAX, name_bytes_max=LIMIT_MAX, policies_max=LIMIT_MAX
)


def read_allowance(client: Client) -> Allowance:
    """Return the session's role and limits. A node of 0.5.0 has no answer, so nothing is known."""
    try:
        return msgspec.convert(client.inspect(ALLOWANCE), Allowance)
    except InvalidArgument:
        return Allowance()


def require_role(client: Client, needed: Role) -> None:
    """Raise `AccessRefused` unless the client's user has a role in its virtual host."""
    _check_role(read_allowance(client), needed, client.address.vhost)


def _check_role(allowance: Allowance, needed: Role, vhost: str) -> None:
    if allowance.role < needed:
        raise AccessRefused(
            f"this change requires the {needed.name.lower()} role in virtual host '{vhost}', but "
            f"you have {allowance.role.name.lower()}: an admin can grant the required role with "
            "`raftmq user grant`"
        )


def require_capacity(
    allowance: Allowance, added: Mapping[str, int], new_limits: Mapping[str, int] = {}
) -> None:
    """Raise `ResourceExhausted` if new objects, counted by their limit's name, would not fit."""
    for name, used, limit in allowance.usage:
        limit = new_limits.get(name, limit)
        if (more := added.get(name, 0)) and used + more > limit:
            what = name.removesuffix("_max")
            remedy = f", or run `raftmq cluster limits --set {name}={used + more}`"
            raise ResourceExhausted(
                f"the cluster would have {used + more:,} {what}, but its limit is {limit:,}"
                + (f" ({name}): delete some{remedy}" if name != what else ": delete some")
            )


@dataclass
class RehearsedCluster:
    """The state that the rehearsals of several virtual hosts share."""

    vhosts: set[str] = field(default_factory=set)  #: those with declarations
    new_limits: dict[str, int] = field(default_factory=dict)


class Rehearsal(TopologyCalls, AccessCalls):
    """Stands in for a client, and applies its changes to a copy of one virtual host.

    A call raises what the cluster would answer, except for the limits of `require_capacity`.
    """

    def __init__(
        self,
        client: Client,
        *,
        queues: Iterable[str] = (),
        exchanges: Iterable[tuple[str, str]] = (),
        paused_tasks: Iterable[PausedTask] = (),
        cluster: RehearsedCluster | None = None,
    ) -> None:
        """Start from the existing objects that matter. An exchange is given as (name, type)."""
        self.address, self._cluster = client.address, cluster or RehearsedCluster()
        self.allowance = allowance = read_allowance(client)
        self._config = Config(
            name_bytes_max=allowance.name_bytes_max, header_bytes_max=allowance.header_bytes_max
        )
        self._context = Context(0, 1, lambda *_: 0, _UNCOUNTED)
        self._topology = topology = Topology(self._context)
        topology.task_pauses.load(paused_tasks)
        for name in queues:
            self._apply(p.DeclareQueue(0, name))
        for name, kind in exchanges:
            self._apply(p.DeclareExchange(0, name, kind))

    def require_role(self, needed: Role) -> None:
        _check_role(self.allowance, needed, self.address.vhost)

    def call(self, build: Build, timeout: float | None) -> Any:
        operation: Any = build(0)
        check_sendable(operation)
        self.require_role(MINIMUM_ROLE[type(operation)])
        try:
            check_fields(operation, self._config)
        except OperationRefused as refused:
            raise refusal(refused.code, str(refused)) from None
        most = self._cluster.new_limits.get("name_bytes_max", self.allowance.cluster_name_bytes_max)
        self._context.limits = msgspec.structs.replace(_UNCOUNTED, name_bytes_max=most)
        if isinstance(outcome := self._apply(operation), Refusal):
            raise refusal(outcome.code, outcome.text)
        self._cluster.vhosts.update(self._topology.vhosts())
        return "", 0, 0  # the answer to a queue's declaration; the other calls ignore theirs

    def _apply(self, operation: Any) -> object:
        vhost, topology = self.address.vhost, self._topology
        caller = Caller(0, vhost, 0, "")
        self._context.id += 1
        match operation:
            case p.DeclareQueue(name=name):
                arguments = with_canonical_rates(operation.arguments or {}, "x-")
                if fault := limits_error(arguments, "x-"):
                    return Refusal(Code.PRECONDITION_FAILED, f"queue '{name}': {fault}")
                declare = convert_struct(c.QueueDeclare, operation, caller, flags=0)
                return topology.declare_queue(vhost, declare)
            case p.SetPolicy(name=name):
                settings = with_canonical_rates(operation.settings)
                has_limits = operation.apply_to != "exchanges" and bool(extract_limits(settings))
                if has_limits and (fault := limits_error(settings)):
                    return Refusal(Code.INVALID_ARGUMENT, f"policy '{name}': {fault}")
                policy = convert_struct(c.PolicySet, operation, caller, has_limits=has_limits)
                return topology.set_policy(vhost, policy)
            case p.PauseTask():
                pause = convert_struct(c.TaskPause, operation, caller, rate=None, by="")
                return topology.pause_task(vhost, pause)
            case p.SetUser():
                grants = operation.grants or {}
                fault = user_error(operation.name, grants, is_new=operation.new)
                fault = fault or grants_error(grants, self._config, self._cluster.vhosts)
                return Refusal(Code.INVALID_ARGUMENT, fault) if fault else None
        match command := c.command_for(operation, caller):
            case c.ExchangeDeclare():
                return topology.declare_exchange(vhost, command)
            case c.ExchangeDelete():
                return topology.delete_exchange(vhost, command)
            case c.Bind() | c.ExchangeBind():
                return topology.bind(vhost, command)
            case c.QueuePause():
                return topology.pause_queue(vhost, command)
        raise AssertionError(f"{type(operation).__name__} cannot be rehearsed")
