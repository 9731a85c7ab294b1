"""A virtual host's exchanges, queues and policies, and the routing of messages to queues.

An exchange routes a message through its bindings to queues and to other exchanges. Each exchange is
visited at most once. A message that matches no binding goes to the exchange's alternate exchange,
if it has one.

`VirtualHost.bound` indexes the same bindings by destination.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple

import msgspec

from broker.core.metadata.headers import Condition, condition_of
from broker.core.metadata.policies import Policies, alternate_under, settings_under
from broker.core.metadata.records import ExchangeRecord, Owners, PolicyRecord, QueueRecord
from broker.core.metadata.topics import Words, matches, words_of
from broker.wire.commands import Arguments
from broker.wire.queues import LOST_TASKS, UNROUTABLE_TASKS
from broker.wire.set_aside import TaskRule
from broker.wire.settings import Overflow, QueueSettings

type Headers = Callable[[], Mapping[str, object]]
"""A function that returns a message's headers, so that they are decoded only when needed."""

# --- Exchanges: bindings and routing ---
#
# Bindings are indexed by routing key (or pattern, for a topic exchange), then by destination, then
# by arguments, so a direct exchange finds its destinations with a single lookup.
#
# Routes are cached by routing key until a binding changes. A headers exchange cannot cache them and
# checks every binding against each message's headers.


KINDS = ("direct", "fanout", "topic", "headers")
Target = tuple[int, int]
"""A queue's address: (shard, queue ID)."""
type Destination = Target | str
"""The destination of a binding: a queue's address or an exchange's name."""

ROUTES_MAX = 4096  #: maximum cached routes per exchange; at the limit the cache is cleared


class Route(NamedTuple):
    """The queues and exchanges that an exchange's bindings select for a message.

    Each destination appears once, in the order of the bindings.
    """

    queues: tuple[Target, ...]
    exchanges: tuple[str, ...]


@dataclass(slots=True)
class Exchange:
    """An exchange with its bindings."""

    record: ExchangeRecord
    bindings: dict[str, dict[Destination, dict[bytes, Arguments | None]]] = field(
        default_factory=dict
    )
    """The bindings, nested by routing key, destination and encoded arguments.

    The innermost values are the arguments. None of the nested dictionaries is ever empty.
    """
    patterns: dict[str, Words] = field(default_factory=dict)  #: topic exchanges only
    conditions: dict[tuple[str, Destination, bytes], Condition] = field(default_factory=dict)
    """The condition of each binding of a headers exchange."""
    routes: dict[str, Route] = field(default_factory=dict)
    owners: Owners = field(default_factory=dict)

    def bind(self, key: str, destination: Destination, arguments: Arguments | None) -> bool:
        """Add a binding and return whether it is new. Its arguments must be valid."""
        found = self.bindings.setdefault(key, {}).setdefault(destination, {})
        tag = _tag(arguments)
        if tag in found:
            return False
        found[tag] = arguments
        if self.record.kind == "topic":
            self.patterns[key] = words_of(key)
        elif self.record.kind == "headers":
            self.conditions[key, destination, tag] = condition_of(arguments)
        self.routes.clear()
        return True

    def has(self, key: str, destination: Destination, arguments: Arguments | None) -> bool:
        """Return whether the binding exists."""
        return _tag(arguments) in self.bindings.get(key, {}).get(destination, {})

    def unbind(self, key: str, destination: Destination, arguments: Arguments | None) -> bool:
        """Remove a binding and return whether it existed."""
        found = self.bindings.get(key, {}).get(destination, {})
        tag = _tag(arguments)
        if tag not in found:
            return False
        del found[tag]
        self.conditions.pop((key, destination, tag), None)
        if not found:
            self.unbind_all(key, destination)
        self.routes.clear()
        return True

    def unbind_all(self, key: str, destination: Destination) -> int:
        """Remove all bindings with this key and destination, and return their number."""
        destinations = self.bindings[key]
        tags = destinations.pop(destination)
        for tag in tags:
            self.conditions.pop((key, destination, tag), None)
        if not destinations:
            del self.bindings[key]
            self.patterns.pop(key, None)
        self.routes.clear()
        return len(tags)

    def binds(self, key: str, destination: Destination) -> bool:
        return destination in self.bindings.get(key, {})

    def all_bindings(self) -> Iterator[tuple[str, Destination, Arguments | None]]:
        """Yield (routing key, destination, arguments) for each binding."""
        for key, destinations in self.bindings.items():
            for destination, found in destinations.items():
                for arguments in found.values():
                    yield key, destination, arguments

    def route(self, key: str, headers: Headers) -> Route:
        """Return the destinations that this exchange's own bindings select for a message."""
        if self.conditions:
            return _split_destinations(self._find_by_headers(headers))
        route = self.routes.get(key)
        if route is None:
            if len(self.routes) >= ROUTES_MAX:
                self.routes.clear()
            route = self.routes[key] = _split_destinations(self._find(key))
        return route

    def _find(self, key: str) -> dict[Destination, None]:
        match self.record.kind:
            case "direct":
                return dict.fromkeys(self.bindings.get(key, {}))
            case "fanout":
                chosen = list(self.bindings)
            case "topic":
                words = words_of(key)
                chosen = [name for name, parts in self.patterns.items() if matches(parts, words)]
            case _:
                chosen = []  # a headers exchange without bindings
        return {target: None for name in chosen for target in self.bindings[name]}

    def _find_by_headers(self, headers: Headers) -> dict[Destination, None]:
        found = headers()
        return {
            destination: None
            for (_, destination, _), condition in self.conditions.items()
            if condition.holds(found)
        }


def _split_destinations(destinations: dict[Destination, None]) -> Route:
    """Split destinations into queues and exchanges, preserving their order."""
    return Route(
        tuple(each for each in destinations if not isinstance(each, str)),
        tuple(each for each in destinations if isinstance(each, str)),
    )


def _tag(arguments: Arguments | None) -> bytes:
    """Encode arguments as a dictionary key that doesn't depend on their order."""
    # Nested tables are not sorted, because their keys may not be comparable.
    return (
        msgspec.msgpack.encode(sorted(arguments.items(), key=itemgetter(0))) if arguments else b""
    )


PREDECLARED = {
    "": "direct",
    "amq.direct": "direct",
    "amq.fanout": "fanout",
    "amq.topic": "topic",
    "amq.headers": "headers",
    "amq.match": "headers",
}


class EffectiveSettings(NamedTuple):
    """A queue's effective settings, from its arguments and its policy."""

    policy: str  #: name of the policy that applies, or ""
    settings: QueueSettings
    paused_by_restore: bool = False  #: the queue is paused for no other reason


@dataclass(slots=True)
class VirtualHost:
    """The exchanges, queues, policies and bindings of one virtual host."""

    exchanges: dict[str, Exchange]
    queues: dict[str, QueueRecord] = field(default_factory=dict)
    policies: Policies = field(default_factory=Policies)
    bound: dict[Destination, dict[tuple[str, str], None]] = field(default_factory=dict)
    """The (exchange, routing key) pairs bound to each destination that has any bindings."""
    governed: dict[str, EffectiveSettings] = field(
        default_factory=dict
    )  #: cached results of `effective_settings`
    #: cached results of `alternate`
    alternates: dict[str, str | None] = field(default_factory=dict)
    #: names of the paused queues; never iterated, because set order is not deterministic
    paused: set[str] = field(default_factory=set)

    @property
    def declared(self) -> int:
        """The number of exchanges, excluding the predeclared ones."""
        return len(self.exchanges) - len(PREDECLARED)

    def is_empty(self) -> bool:
        """Return whether the virtual host contains only the predeclared exchanges."""
        return not (self.queues or self.policies or self.bound or self.declared)

    # --- routes ---------------------------------------------------------------------------

    def route(self, exchange: str, key: str, headers: Headers) -> tuple[Target, ...] | None:
        """Return the distinct queues that receive a message, or None if the exchange is missing."""
        if exchange == "":
            return self._queue(key)
        source = self.exchanges.get(exchange)
        if source is None:
            return None
        route = source.route(key, headers)
        if route.queues and not route.exchanges:
            return route.queues  # the usual case
        return self._walk(source, key, headers)

    def _walk(self, source: Exchange, key: str, headers: Headers) -> tuple[Target, ...]:
        found: dict[Target, None] = {}
        seen = {source.record.name}  # for lookups, never iterated
        reached = [source]
        for exchange in reached:  # the loop appends to this list
            queues, names = exchange.route(key, headers)
            found.update(dict.fromkeys(queues))
            if not queues and not names:
                alternate = self.alternate(exchange.record)
                names = () if alternate is None else (alternate,)
            for name in names:
                if name == "":
                    found.update(dict.fromkeys(self._queue(key)))
                elif name not in seen and (target := self.exchanges.get(name)) is not None:
                    seen.add(name)
                    reached.append(target)
        return tuple(found)

    def _queue(self, name: str) -> tuple[Target, ...]:
        """Return the default exchange's targets for a name: the queue with that name, if any."""
        record = self.queues.get(name)
        return () if record is None else ((record.shard, record.id),)

    def replace_exchange(self, record: ExchangeRecord) -> None:
        """Give an exchange another kind or other arguments, and keep its bindings."""
        old = self.exchanges[record.name]
        new = self.exchanges[record.name] = Exchange(record, owners=old.owners)
        for key, destination, arguments in old.all_bindings():
            new.bind(key, destination, arguments)
        self.alternates.pop(record.name, None)

    # --- bindings -------------------------------------------------------------------------

    def bind(self, source: str, target: Destination, key: str, arguments: Arguments | None) -> bool:
        """Add a binding and return whether it is new. Its source and target must exist."""
        if not self.exchanges[source].bind(key, target, arguments):
            return False
        self.bound.setdefault(target, {})[source, key] = None
        return True

    def unbind(
        self, source: str, target: Destination, key: str, arguments: Arguments | None
    ) -> int:
        """Remove a binding and return the number of bindings removed.

        The count can exceed 1 if an auto-delete exchange is removed along with its last binding.
        """
        exchange = self.exchanges[source]
        if not exchange.unbind(key, target, arguments):
            return 0
        if not exchange.binds(key, target):
            self._unbound(target, source, key)
        if exchange.record.auto_delete and not exchange.bindings:
            return 1 + self.remove(source)
        return 1

    def remove(self, target: Destination) -> int:
        """Remove an exchange with its bindings, or only the bindings if `target` is a queue.

        Auto-delete exchanges that lose their last binding are removed too. Return the number of
        bindings removed.
        """
        bindings = 0
        waiting = [target]
        for each in waiting:  # the loop appends to this list
            if isinstance(each, str):
                exchange = self.exchanges.pop(each)
                self.alternates.pop(each, None)
                for key, to, _ in exchange.all_bindings():
                    self._unbound(to, each, key)  # several bindings may share this key
                    bindings += 1
            for name, key in self.bound.pop(each, ()):
                source = self.exchanges[name]
                bindings += source.unbind_all(key, each)
                if source.record.auto_delete and not source.bindings:
                    waiting.append(name)
        return bindings

    def _unbound(self, target: Destination, name: str, key: str) -> None:
        found = self.bound.get(target)
        if found is not None:
            found.pop((name, key), None)
            if not found:
                del self.bound[target]

    # --- policies -------------------------------------------------------------------------

    def effective_settings(
        self,
        record: QueueRecord,
        rules_of: Callable[[str], tuple[TaskRule, ...]],
        *,
        has_limits: bool,
    ) -> EffectiveSettings:
        """Return a queue's effective settings, from its arguments, its policy and any pauses."""
        is_current = self.queues.get(record.name) is record  # a copy may have other arguments
        governed = self.governed.get(record.name) if is_current else None
        if governed is None:
            policy = self.policies.of_queue(record.name)
            name = "" if policy is None else policy.name
            settings = settings_under(record.arguments, policy, has_limits=has_limits)
            if record.name == UNROUTABLE_TASKS and not _sets_overflow(record, policy):
                settings = msgspec.structs.replace(settings, overflow=int(Overflow.REJECT_PUBLISH))
            elif record.name == LOST_TASKS:  # no limit or expiry may drop a lost task
                name, settings = "", QueueSettings()
            if record.name in self.paused:
                settings = msgspec.structs.replace(settings, paused=True)
            if not record.owner and (rules := rules_of(record.vhost)):
                settings = msgspec.structs.replace(settings, tasks=rules)
            governed = EffectiveSettings(name, settings)
            if is_current:
                self.governed[record.name] = governed
        return governed

    def alternate(self, record: ExchangeRecord) -> str | None:
        """Return the name of an exchange's alternate exchange, which need not exist."""
        if record.name not in self.alternates:
            policy = self.policies.of_exchange(record.name)
            self.alternates[record.name] = alternate_under(record.arguments, policy)
        return self.alternates[record.name]

    def put_policy(self, record: PolicyRecord) -> None:
        """Add or replace a policy, and invalidate the cached results that it affects."""
        self.remove_policy(record.name)
        self.policies.put(record)
        for name in [name for name in self.governed if self.policies.matches(record.name, name)]:
            del self.governed[name]

    def remove_policy(self, policy: str) -> bool:
        """Remove a policy and the cached results that depend on it. Return whether it existed."""
        self.alternates.clear()
        for name in [name for name, each in self.governed.items() if each.policy == policy]:
            del self.governed[name]
        return self.policies.remove(policy)


def new_vhost(name: str) -> VirtualHost:
    """Return a new virtual host with only the predeclared exchanges."""
    return VirtualHost(
        {
            exchange: Exchange(ExchangeRecord(name, exchange, kind, True, False, False, None))
            for exchange, kind in PREDECLARED.items()
        }
    )


def _sets_overflow(record: QueueRecord, policy: PolicyRecord | None) -> bool:
    is_in_policy = policy is not None and "overflow" in policy.settings
    return is_in_policy or "x-overflow" in (record.arguments or ())
