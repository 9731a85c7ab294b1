"""The topology in shard 0: the exchanges, queues, bindings and policies of all virtual hosts.

Each virtual host indexes its exchanges, queues and policies by name. An exchange's bindings refer
to queues by ID and to other exchanges by name.

A virtual host is created by its first declaration. Each has the default exchange "", which routes a
message to the queue named by its routing key, as well as amq.direct, amq.fanout, amq.topic,
amq.headers and amq.match.

A queue's name is resolved once; after that, the queue is identified by its ID.
"""

from collections.abc import Iterator

import msgspec

from broker.core.metadata import headers as metadata_headers
from broker.core.metadata import routing
from broker.core.metadata.arguments import (
    DEFAULT_KIND,
    ArgumentsChange,
    exchange_change,
    queue_change,
)
from broker.core.metadata.policies import ALTERNATE, alternate_fault, policy_fault
from broker.core.metadata.records import (
    BindingState,
    ExchangeRecord,
    Owners,
    OwnersState,
    PolicyRecord,
    QueueRecord,
    TopologyState,
)
from broker.core.metadata.restore_pause import is_exempt, with_restore_pause
from broker.core.metadata.task_pauses import TaskPauses
from broker.core.shard.contract import Context, Refusal
from broker.errors import Code
from broker.wire import commands as c
from broker.wire.access import ALL_VHOSTS
from broker.wire.arguments import ALREADY_EXISTS, EXCHANGE_TYPE, AppliedArguments
from broker.wire.base import convert_struct, equivalent
from broker.wire.key_limits import extract_limits
from broker.wire.lasting_limits import LastingLimit
from broker.wire.set_aside import EVERY_TASK, PausedTask
from broker.wire.settings import NAME_SHOWN, settings_of

_RESERVED = "amq."
_FLAGS = c.QueueFlag.DURABLE | c.QueueFlag.EXCLUSIVE | c.QueueFlag.AUTO_DELETE


class Topology:
    """All exchanges, queues, bindings and policies that are declared in the cluster.

    `version` is incremented by every change that may affect routing.
    """

    def __init__(self, context: Context) -> None:
        self.version = 0
        self.policies_index = 0  #: log index of the last change to queues' settings, or 0
        #: a queue or policy has used concurrency or rate limits at some point
        self.has_limits = False
        self.task_pauses = TaskPauses()
        self.restore_pause: PausedTask | None = None  #: its `since_ms` is the time of the backup
        self._context = context
        self._vhosts: dict[str, routing.VirtualHost] = {}
        self._queues: dict[int, QueueRecord] = {}
        self._owned: dict[int, dict[int, None]] = {}  # session -> its exclusive queues
        self._argument_owners: dict[int, Owners] = {}  # by queue
        self._paused: set[int] | None = None  # see `TopologyState.paused`
        self._binding_count = 0

    # --- views ----------------------------------------------------------------------------

    def queue_named(self, vhost: str, name: str) -> QueueRecord | None:
        found = self._vhosts.get(vhost)
        return None if found is None else found.queues.get(name)

    def queue_by_id(self, queue: int) -> QueueRecord | None:
        return self._queues.get(queue)

    def queues(self) -> Iterator[QueueRecord]:
        """Return all queues, oldest first."""
        return iter(self._queues.values())

    @property
    def queue_count(self) -> int:
        return len(self._queues)

    def limited_counts(self) -> dict[str, int]:
        """Return the numbers of exchanges, bindings and policies, by the name of their limit."""
        vhosts = self._vhosts.values()
        return {
            "exchanges_max": sum(each.declared for each in vhosts),
            "bindings_max": self._binding_count,
            "policies_max": sum(len(each.policies) for each in vhosts),
        }

    def owned_by(self, session: int) -> tuple[QueueRecord, ...]:
        """Return the exclusive queues of a session."""
        return tuple(self._queues[queue] for queue in self._owned.get(session, ()))

    def exchange(self, vhost: str, name: str) -> ExchangeRecord | None:
        exchange = self._exchange(vhost, name)
        return None if exchange is None else exchange.record

    def exchanges(self, vhost: str) -> list[ExchangeRecord]:
        """Return a virtual host's exchanges, starting with the predeclared ones."""
        found = self._vhosts.get(vhost)
        exchanges = (found or routing.new_vhost(vhost)).exchanges
        return [exchange.record for exchange in exchanges.values()]

    def bindings(self, vhost: str) -> Iterator[BindingState]:
        """Yield a virtual host's bindings, excluding the implicit ones of the default exchange."""
        found = self._vhosts.get(vhost)
        for name, exchange in found.exchanges.items() if found is not None else ():
            for key, target, arguments in exchange.all_bindings():
                if isinstance(target, str):
                    yield BindingState(vhost, name, key, 0, arguments, target)
                else:
                    yield BindingState(vhost, name, key, target[1], arguments)

    def policies(self, vhost: str) -> list[PolicyRecord]:
        """Return a virtual host's policies, sorted by name."""
        found = self._vhosts.get(vhost)
        return [] if found is None else list(found.policies)

    def effective_settings(self, record: QueueRecord) -> routing.EffectiveSettings:
        """Return an existing queue's effective settings, from its arguments and its policy."""
        own = self._vhosts[record.vhost].effective_settings(
            record, self.task_pauses.rules, has_limits=self.has_limits
        )
        if self.restore_pause is None or is_exempt(record):
            return own
        settings = with_restore_pause(own.settings)
        return routing.EffectiveSettings(own.policy, settings, not own.settings.paused)

    def is_paused(self, record: QueueRecord) -> bool:
        """Return whether a queue is paused individually, as opposed to by a policy."""
        return self._paused is not None and record.id in self._paused

    def policy_of(self, record: ExchangeRecord) -> str:
        """Return the name of the policy that applies to an exchange, or ""."""
        found = self._vhosts.get(record.vhost)
        policy = None if found is None else found.policies.of_exchange(record.name)
        return "" if policy is None else policy.name

    def vhosts(self) -> list[str]:
        """Return the sorted names of the virtual hosts that have declarations."""
        return sorted(self._vhosts)

    def route(
        self,
        vhost: str,
        exchange: str,
        routing_key: str,
        headers: routing.Headers = metadata_headers.no_headers,
    ) -> tuple[routing.Target, ...] | None:
        """Return (shard, queue ID) for each destination queue, or None if the exchange is missing.

        `headers` returns the message's headers and is called only if a headers exchange is reached.
        """
        found = self._vhosts.get(vhost)
        if found is None:
            return () if exchange in routing.PREDECLARED else None
        return found.route(exchange, routing_key, headers)

    def has(
        self, vhost: str, command: c.ExchangeDeclare | c.QueueDeclare | c.Bind | c.ExchangeBind
    ) -> bool:
        """Return whether a declaration would succeed without changing anything."""
        match command:
            case c.ExchangeDeclare(name=name):
                exchange = self._exchange(vhost, name)
                return (
                    name != ""
                    and exchange is not None
                    and _difference(exchange.record, command) is None
                )
            case c.QueueDeclare(name=name):
                record = self.queue_named(vhost, name)
                return record is not None and self._declare_again(record, command) is record
            case c.Bind() | c.ExchangeBind():
                ends = self._binding_endpoints(vhost, command)
                if isinstance(ends, Refusal):
                    return False
                source, target = ends
                return source.has(command.routing_key, target, command.arguments)

    # --- exchanges ------------------------------------------------------------------------

    def declare_exchange(self, vhost: str, command: c.ExchangeDeclare) -> Refusal | None:
        name = command.name
        exchange = self._exchange(vhost, name)
        if command.passive:
            return _no_exchange(vhost, name) if exchange is None else None
        if name == "":
            return Refusal(Code.ACCESS_REFUSED, "the default exchange cannot be declared")
        if command.kind not in routing.KINDS:
            kinds = ", ".join(routing.KINDS)
            text = f"exchange '{name}': unknown type '{command.kind}'; valid types are {kinds}"
            return Refusal(Code.COMMAND_INVALID, text)
        if exchange is not None:
            return _difference(exchange.record, command)
        if name.startswith(_RESERVED):
            return Refusal(Code.ACCESS_REFUSED, f"the name '{name}' is reserved for the broker")
        if refusal := self._too_long("exchange name", name):
            return refusal
        arguments = command.arguments or {}
        if refusal := _invalid_alternate(command):
            return refusal
        count = sum(each.declared for each in self._vhosts.values())
        if count >= self._context.limits.exchanges_max:
            return _exhausted(LastingLimit.EXCHANGES, self._context.limits.exchanges_max)
        self._add_exchange(
            convert_struct(ExchangeRecord, command, vhost=vhost, arguments=arguments or None)
        )
        self.version += 1
        return None

    def delete_exchange(self, vhost: str, command: c.ExchangeDelete) -> Refusal | None:
        """Delete an exchange. Deleting a missing exchange is not an error."""
        name = command.name
        if name in routing.PREDECLARED:
            return Refusal(
                Code.ACCESS_REFUSED, f"the predeclared exchange '{name}' cannot be deleted"
            )
        exchange = self._exchange(vhost, name)
        if exchange is None:
            return None
        if command.if_unused and exchange.bindings:
            return Refusal(Code.PRECONDITION_FAILED, f"exchange '{name}' has bindings")
        self._drop_bindings(vhost, self._vhosts[vhost].remove(name))
        self.version += 1
        return None

    # --- queues ---------------------------------------------------------------------------

    def declare_queue(self, vhost: str, command: c.QueueDeclare) -> QueueRecord | Refusal:
        name = command.name
        record = self.queue_named(vhost, name)
        if command.has_limits:
            self.enable_limits()
        if record is not None:
            return self._declare_again(record, command)
        if command.passive:
            return _no_queue(vhost, name)
        if name == "":
            return Refusal(Code.INVALID_ARGUMENT, "a queue must have a name")
        if refusal := self._too_long("queue name", name):
            return refusal
        settings = settings_of(command.arguments)
        if isinstance(settings, str):
            return Refusal(Code.PRECONDITION_FAILED, f"queue '{name}': {settings}")
        if len(self._queues) >= self._context.limits.queues_max:
            return _exhausted(LastingLimit.QUEUES, self._context.limits.queues_max)
        flags = int(command.flags & _FLAGS)
        exclusive = bool(flags & c.QueueFlag.EXCLUSIVE)
        record = QueueRecord(
            id=self._context.id,
            vhost=vhost,
            name=name,
            flags=flags,
            arguments=command.arguments or None,
            shard=c.MEMORY_SHARD if exclusive else self._shard_of(vhost, name),
            owner=command.session if exclusive else 0,
        )
        self._add_queue(record)
        self.version += 1
        return record

    def remove_queue(self, queue: int, session: int) -> QueueRecord | Refusal | None:
        """Remove a queue and its bindings. Return its record, or None if it didn't exist.

        `session` is the requesting session. Session 0 is the broker itself and may remove any
        queue.
        """
        record = self._queues.get(queue)
        if record is None:
            return None
        if session and (refusal := _locked(record, session)):
            return refusal
        vhost = self._vhosts[record.vhost]
        del self._queues[queue], vhost.queues[record.name]
        vhost.governed.pop(record.name, None)
        self._argument_owners.pop(queue, None)
        if self.is_paused(record):
            self._set_paused(record, paused=False)
        if record.owner:
            owned = self._owned[record.owner]
            del owned[queue]
            if not owned:
                del self._owned[record.owner]
        self._drop_bindings(record.vhost, vhost.remove((record.shard, queue)))
        self.version += 1
        return record

    # --- arguments ------------------------------------------------------------------------

    def arguments_change(self, vhost: str, command: c.ArgumentsApply) -> ArgumentsChange | Refusal:
        """Return what `apply_arguments` would change."""
        if command.is_exchange:
            exchange = self._exchange(vhost, command.name)
            if exchange is None:
                return _no_exchange(vhost, command.name)
            return exchange_change(exchange, command)
        record = self.queue_named(vhost, command.name)
        if record is None:
            return _no_queue(vhost, command.name)
        owners = self._argument_owners.get(record.id, {})
        return _locked(record, command.session) or queue_change(record, owners, command)

    def apply_arguments(self, vhost: str, command: c.ArgumentsApply) -> AppliedArguments | Refusal:
        """Set an application's arguments on a queue or exchange."""
        change = self.arguments_change(vhost, command)
        if isinstance(change, Refusal):
            return change
        host, name, arguments = self._vhosts[vhost], command.name, change.arguments or None
        self._set_owners(OwnersState(vhost, name, command.is_exchange, change.owners))
        if change.has_new_values and command.is_exchange:
            kind = change.reply.after.get(EXCHANGE_TYPE, DEFAULT_KIND)
            record = host.exchanges[name].record
            host.replace_exchange(msgspec.structs.replace(record, kind=kind, arguments=arguments))
            self.version += 1
        elif change.has_new_values:
            self._add_queue(msgspec.structs.replace(host.queues[name], arguments=arguments))
            host.governed.pop(name, None)
            if extract_limits(command.arguments, "x-"):
                self.enable_limits()
            self._policies_changed()
        return change.reply

    def _set_owners(self, state: OwnersState) -> None:
        vhost = self._vhosts[state.vhost]
        if state.is_exchange:
            vhost.exchanges[state.name].owners = state.owners
        else:
            self._argument_owners[vhost.queues[state.name].id] = state.owners

    # --- bindings -------------------------------------------------------------------------

    def bind(self, vhost: str, command: c.Bind | c.ExchangeBind) -> Refusal | None:
        found = self._binding_endpoints(vhost, command)
        if isinstance(found, Refusal):
            return found
        source, target = found
        key, arguments = command.routing_key, command.arguments
        if refusal := self._too_long("routing key", key):
            return refusal
        if source.record.kind == "headers" and (
            fault := metadata_headers.condition_fault(arguments)
        ):
            text = f"binding to exchange '{source.record.name}': {fault}"
            return Refusal(Code.PRECONDITION_FAILED, text)
        if self._binding_count >= self._context.limits.bindings_max:
            return _exhausted(LastingLimit.BINDINGS, self._context.limits.bindings_max)
        if self._vhost(vhost).bind(source.record.name, target, key, arguments):
            self._binding_count += 1
            self.version += 1
        return None

    def unbind(self, vhost: str, command: c.Unbind | c.ExchangeUnbind) -> Refusal | None:
        """Remove a binding. A missing binding, exchange or queue is not an error."""
        found = self._binding_endpoints(vhost, command)
        if isinstance(found, Refusal):
            return None if found.code == Code.NOT_FOUND else found
        source, target = found
        if vhost not in self._vhosts:
            return None
        name, key = source.record.name, command.routing_key
        if gone := self._vhosts[vhost].unbind(name, target, key, command.arguments):
            self._drop_bindings(vhost, gone)
            self.version += 1
        return None

    # --- policies -------------------------------------------------------------------------

    def set_policy(self, vhost: str, command: c.PolicySet) -> Refusal | None:
        """Add or replace a policy."""
        if refusal := self._too_long("policy name", command.name):
            return refusal
        if fault := policy_fault(command):
            return Refusal(Code.INVALID_ARGUMENT, f"policy '{command.name}': {fault}")
        record = convert_struct(PolicyRecord, command, vhost=vhost)
        found = self._vhosts.get(vhost)
        there = None if found is None else found.policies.get(command.name)
        if there == record:
            return None
        count = sum(len(each.policies) for each in self._vhosts.values())
        if there is None and count >= self._context.limits.policies_max:
            return _exhausted(LastingLimit.POLICIES, self._context.limits.policies_max)
        self._vhost(vhost).put_policy(record)
        if command.has_limits:
            self.enable_limits()
        if "paused" in record.settings and self._paused is None:
            self._paused = set()
        self._policies_changed()
        return None

    def delete_policy(self, vhost: str, command: c.PolicyDelete) -> Refusal | None:
        """Delete a policy."""
        found = self._vhosts.get(vhost)
        if found is None or not found.remove_policy(command.name):
            text = f"there is no policy '{command.name}' in virtual host '{vhost}'"
            return Refusal(Code.NOT_FOUND, text)
        self._policies_changed()
        self._forget_if_empty(vhost)
        return None

    def pause_queue(self, vhost: str, command: c.QueuePause) -> Refusal | None:
        """Pause or resume a queue."""
        record = self.queue_named(vhost, command.name)
        if record is None:
            return _no_queue(vhost, command.name)
        if refusal := _locked(record, command.session):
            return refusal
        if command.paused != self.is_paused(record):
            self._set_paused(record, paused=command.paused)
            self._policies_changed()
        return None

    def pause_task(self, vhost: str, command: c.TaskPause) -> Refusal | None:
        """Pause or resume a task name in all of a virtual host's queues."""
        if command.name == EVERY_TASK and self.restore_pause is not None:
            self.restore_pause = None
            self._policies_changed()
            return None
        outcome = self.task_pauses.change(vhost, command, self._context.now_ms)
        if outcome is True:
            self._settings_changed()  # making room may have affected another virtual host
        return outcome if isinstance(outcome, Refusal) else None

    def pause_restored(self, backup_ms: int, index: int) -> None:
        """Pause delivery in a restored state whose last log entry is `index`."""
        self.restore_pause = PausedTask(ALL_VHOSTS, EVERY_TASK, backup_ms, "", None)
        self.policies_index = index

    def enable_limits(self) -> None:
        """Put queues' concurrency and rate limits into effect, now that all nodes support them."""
        if not self.has_limits:
            self.has_limits = True
            self._settings_changed()

    def _settings_changed(self) -> None:
        for vhost in self._vhosts.values():
            vhost.governed.clear()
        self._policies_changed()

    # --- checkpoints ----------------------------------------------------------------------

    def state(self) -> TopologyState:
        vhosts = [self._vhosts[name] for name in sorted(self._vhosts)]
        return TopologyState(
            version=self.version,
            exchanges=[
                exchange.record
                for vhost in vhosts
                for name, exchange in vhost.exchanges.items()
                if name not in routing.PREDECLARED
            ],
            queues=list(self._queues.values()),
            bindings=[binding for name in sorted(self._vhosts) for binding in self.bindings(name)],
            policies=[policy for vhost in vhosts for policy in vhost.policies],
            policies_index=self.policies_index,
            paused=None if self._paused is None else sorted(self._paused),
            has_limits=self.has_limits,
            paused_tasks=[*self.task_pauses, *filter(None, [self.restore_pause])],
        )

    def owners_state(self) -> list[OwnersState]:
        """Return the owners of arguments, which older checkpoint formats lack."""
        queues = [
            OwnersState(record.vhost, record.name, False, owners)
            for record in self._queues.values()
            if (owners := self._argument_owners.get(record.id))
        ]
        return queues + [
            OwnersState(vhost, name, True, exchange.owners)
            for vhost in sorted(self._vhosts)
            for name, exchange in self._vhosts[vhost].exchanges.items()
            if exchange.owners
        ]

    def load(self, state: TopologyState, owners: list[OwnersState]) -> None:
        """Restore the topology from a checkpoint."""
        for each in (self._vhosts, self._queues, self._owned, self._argument_owners):
            each.clear()
        self._binding_count = 0
        for exchange in state.exchanges:
            self._add_exchange(exchange)
        for queue in state.queues:
            self._add_queue(queue)
        for binding in state.bindings:
            target: routing.Destination = binding.destination
            if binding.queue:
                queue = self._queues[binding.queue]
                target = (queue.shard, queue.id)
            vhost = self._vhost(binding.vhost)
            vhost.bind(binding.exchange, target, binding.routing_key, binding.arguments)
            self._binding_count += 1
        for owned in owners:
            self._set_owners(owned)
        for policy in state.policies:
            self._vhost(policy.vhost).put_policy(policy)
        self._paused = None if state.paused is None else set()
        for id in state.paused or ():
            self._set_paused(self._queues[id], paused=True)
        self.policies_index, self.has_limits = state.policies_index, state.has_limits
        pauses = state.paused_tasks
        self.task_pauses.load(each for each in pauses if each.name != EVERY_TASK)
        self.restore_pause = next((each for each in pauses if each.name == EVERY_TASK), None)
        self.version = state.version

    # --- indexes --------------------------------------------------------------------------

    def _exchange(self, vhost: str, name: str) -> routing.Exchange | None:
        """Return an exchange or None, without creating its virtual host."""
        found = self._vhosts.get(vhost)
        return (found or routing.new_vhost(vhost)).exchanges.get(name)

    def _vhost(self, name: str) -> routing.VirtualHost:
        found = self._vhosts.get(name)
        if found is None:
            found = self._vhosts[name] = routing.new_vhost(name)
        return found

    def _forget_if_empty(self, name: str) -> None:
        if self._vhosts[name].is_empty():
            del self._vhosts[name]

    def _add_exchange(self, record: ExchangeRecord) -> None:
        self._vhost(record.vhost).exchanges[record.name] = routing.Exchange(record)

    def _drop_bindings(self, vhost: str, bindings: int) -> None:
        """Subtract removed bindings from the total, and drop the virtual host if it is empty."""
        self._binding_count -= bindings
        self._forget_if_empty(vhost)

    def _add_queue(self, record: QueueRecord) -> None:
        self._vhost(record.vhost).queues[record.name] = record
        self._queues[record.id] = record
        if record.owner:
            self._owned.setdefault(record.owner, {})[record.id] = None

    def _set_paused(self, record: QueueRecord, *, paused: bool) -> None:
        """Set whether a queue is paused individually."""
        vhost, marked = self._vhosts[record.vhost], self._paused or set()
        (marked.add if paused else marked.discard)(record.id)
        (vhost.paused.add if paused else vhost.paused.discard)(record.name)
        vhost.governed.pop(record.name, None)
        self._paused = marked

    def _policies_changed(self) -> None:
        self.policies_index = self._context.index
        self.version += 1

    def _declare_again(self, record: QueueRecord, command: c.QueueDeclare) -> QueueRecord | Refusal:
        if refusal := _locked(record, command.session):
            return refusal
        if command.passive:
            return record
        for flag, field_name in _FLAG_NAMES:
            must_match = flag is c.QueueFlag.EXCLUSIVE or not command.may_differ
            if must_match and (record.flags ^ command.flags) & flag:
                has, wants = bool(record.flags & flag), bool(command.flags & flag)
                return _inequivalent("queue", record.name, field_name, has, wants)
        difference = _other_arguments("queue", record, command)
        if difference is None or not command.may_differ:
            return difference or record
        if isinstance(fault := settings_of(command.arguments), str):
            return Refusal(Code.PRECONDITION_FAILED, f"queue '{record.name}': {fault}")
        return record

    def _binding_endpoints(
        self, vhost: str, command: c.Bind | c.Unbind | c.ExchangeBind | c.ExchangeUnbind
    ) -> tuple[routing.Exchange, routing.Destination] | Refusal:
        """Return the source and the target of a binding."""
        target = self._target(vhost, command)
        if isinstance(target, Refusal):
            return target
        name = command.exchange if isinstance(command, c.Bind | c.Unbind) else command.source
        if name == "":
            return _no_bindings()
        source = self._exchange(vhost, name)
        return _no_exchange(vhost, name) if source is None else (source, target)

    def _target(
        self, vhost: str, command: c.Bind | c.Unbind | c.ExchangeBind | c.ExchangeUnbind
    ) -> routing.Destination | Refusal:
        if isinstance(command, c.ExchangeBind | c.ExchangeUnbind):
            name = command.destination
            if name == "":
                return _no_bindings()
            return name if self._exchange(vhost, name) else _no_exchange(vhost, name)
        if command.exchange == "":
            return _no_bindings()  # takes precedence over errors about the queue
        queue = self.queue_named(vhost, command.queue)
        if queue is None:
            return _no_queue(vhost, command.queue)
        return _locked(queue, command.session) or (queue.shard, queue.id)

    def _shard_of(self, vhost: str, name: str) -> int:
        shard = self._context.place(vhost, name)
        assert 0 <= shard < self._context.shards
        return shard

    def _too_long(self, what: str, name: str) -> Refusal | None:
        length = len(name.encode())
        if length <= self._context.limits.name_bytes_max:
            return None
        text = (
            f"the {what} is {length} bytes long, but only {self._context.limits.name_bytes_max} "
            "bytes are allowed"
        )
        return Refusal(Code.INVALID_ARGUMENT, text)


_FLAG_NAMES = (
    (c.QueueFlag.DURABLE, "durable"),
    (c.QueueFlag.EXCLUSIVE, "exclusive"),
    (c.QueueFlag.AUTO_DELETE, "auto_delete"),
)


def _difference(record: ExchangeRecord, command: c.ExchangeDeclare) -> Refusal | None:
    """Return a rejection if a redeclaration conflicts with an existing exchange, otherwise None."""
    if command.may_differ and command.kind == record.kind:
        return _invalid_alternate(command)
    for name, has, wants in (
        ("kind", record.kind, command.kind),
        ("durable", record.durable, command.durable),
        ("auto_delete", record.auto_delete, command.auto_delete),
        ("internal", record.internal, command.internal),
    ):
        if has != wants:
            return _inequivalent("exchange", record.name, name, has, wants)
    return _other_arguments("exchange", record, command)


def _invalid_alternate(command: c.ExchangeDeclare) -> Refusal | None:
    arguments = command.arguments or {}
    if ALTERNATE in arguments and (fault := alternate_fault(arguments[ALTERNATE])):
        text = f"exchange '{command.name}': argument '{ALTERNATE}' {fault}"
        return Refusal(Code.PRECONDITION_FAILED, text)
    return None


def _inequivalent(
    what: str, name: str, field_name: str, has: str | bool, wants: str | bool
) -> Refusal:
    text = f"{what} '{name}' {ALREADY_EXISTS} {field_name}={has}, but {wants} was requested"
    return Refusal(Code.PRECONDITION_FAILED, text)


def _other_arguments(
    what: str, record: ExchangeRecord | QueueRecord, command: c.ExchangeDeclare | c.QueueDeclare
) -> Refusal | None:
    has, wants = record.arguments or {}, command.arguments or {}
    other = [key for key in (*has, *wants) if key not in has or key not in wants]
    other += [key for key in has if key in wants and not equivalent(has[key], wants[key])]
    if not other:
        return None
    text = (
        f"{what} '{record.name}' "
        f"{ALREADY_EXISTS} a different value for argument '{other[0][:NAME_SHOWN]}'"
    )
    return Refusal(Code.PRECONDITION_FAILED, text)


def _locked(record: QueueRecord, session: int) -> Refusal | None:
    if record.owner in (0, session):
        return None
    text = f"queue '{record.name}' is exclusive to another session"
    return Refusal(Code.RESOURCE_LOCKED, text)


def _no_bindings() -> Refusal:
    text = "the bindings of the default exchange cannot be changed"
    return Refusal(Code.ACCESS_REFUSED, text)


def _no_queue(vhost: str, name: str) -> Refusal:
    return Refusal(Code.NOT_FOUND, f"there is no queue '{name}' in virtual host '{vhost}'")


def _no_exchange(vhost: str, name: str) -> Refusal:
    return Refusal(Code.NOT_FOUND, f"there is no exchange '{name}' in virtual host '{vhost}'")


def _exhausted(limit: LastingLimit, most: int) -> Refusal:
    return Refusal(Code.RESOURCE_EXHAUSTED, limit.format(most))
