"""Settings of queues and options of single messages, with the checks of their values.

A queue's settings come from its arguments and from the policy that matches it:

argument, in a policy without `x-`   value                                    when both say it
x-message-ttl                        ms, from 0                               the smaller
x-expires                            ms, from 1                               the smaller
x-max-length                         ready messages, from 0                   the smaller
x-max-length-bytes                   bytes of ready messages, from 0          the smaller
x-delivery-limit                     returns, from 0                          the smaller
x-overflow                           drop-head, reject-publish(-dlx)          the argument
x-dead-letter-exchange               name, "" is the default exchange         the argument
x-dead-letter-routing-key            key                                      the argument
x-deduplication-window               ms, from 0                               the argument
x-single-active-consumer             true or false                            not in a policy
x-max-priority                       1 to 255; above 9 means 9                not in a policy
paused, only in a policy             true or false
x-running, x-rate and others         see `key_limits.py`

Any other argument is kept and shown, but has no effect. In a policy it is an error. RabbitMQ 4 has
values that mean "no limit": `without_unlimited` leaves them out.

The options of a message are in `Publish.options`:

    ttl_ms         int, how long the message may wait to be delivered
    dead_ttl_ms    int, the same, but only in queues that make it a dead letter then; in others
                   consumers get the message however late, and decide
    not_before_ms  int, Unix time before which nobody gets the message
    dedup_id       str, each queue takes only one message with this id within the window
    dedup_ms       int, that window; without it the queue's own window applies
    dedup_task     str, the id of its task: a node adds it, so that merged calls get its result
    key            int, 0 to 2^64 - 1, see `task_key`

Any other option is passed on as it is. Routers refuse wrong values before they get into a log. A
wrong value that is in a log nevertheless is ignored.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import IntEnum
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from broker.wire.base import word_for
from broker.wire.key_limits import KEY_NUMBERS, KEY_SETTINGS, KeyLimits, described_limits
from broker.wire.keys import EXEMPT, KEY, KEY_LOGGED

PRIORITY_MAX = 9
DEDUP_MS = 300_000
NUMBER_MAX = (1 << 53) - 1
"""The largest number in any setting. JSON carries it exactly; in milliseconds it is 285,000
years."""


NAME_SHOWN = 64
"""Most characters of an unknown name in a refusal, because refusals are remembered."""


class Overflow(IntEnum):
    """What a queue does at its own limit."""

    DROP_HEAD = 0  #: drop the oldest message of the lowest priority
    REJECT_PUBLISH = 1  #: refuse the new message
    REJECT_PUBLISH_DLX = 2  #: refuse the new message, and make it a dead letter


OVERFLOWS = {
    "drop-head": Overflow.DROP_HEAD,
    "reject-publish": Overflow.REJECT_PUBLISH,
    "reject-publish-dlx": Overflow.REJECT_PUBLISH_DLX,
}


class QueueSettings(msgspec.Struct, frozen=True, array_like=True):
    """How a queue treats its messages; None is no limit."""

    ttl_ms: int | None = None  #: of a message that is ready
    expires_ms: int | None = None  #: of the queue, unused
    length_max: int | None = None  #: ready messages
    bytes_max: int | None = None  #: of ready messages
    overflow: int = Overflow.DROP_HEAD
    dead_exchange: str | None = None  #: "" is the default exchange
    dead_key: str | None = None  #: None: the message's own routing key
    delivery_limit: int | None = None  #: returns that a message survives
    single_active: bool = False
    priority_max: int = PRIORITY_MAX
    dedup_ms: int = DEDUP_MS  #: how long a `dedup_id` is remembered; 0: not at all
    paused: bool = False  #: the queue takes messages and delivers none
    limits: KeyLimits | None = None  #: on running tasks and their starts


class _Number(NamedTuple):
    """A whole number within bounds."""

    least: int
    most: int
    unit: str = ""


class _Rule(NamedTuple):
    """The rule for one setting: its field, its values, and how argument and policy are combined."""

    field: str
    values: type[str] | type[bool] | tuple[str, ...] | _Number
    in_policies: bool = True
    in_arguments: bool = True
    smaller: bool = False  #: the smaller one of argument and policy applies; otherwise the argument


_COUNT = _Number(0, NUMBER_MAX)

RULES: Mapping[str, _Rule] = {
    "message-ttl": _Rule("ttl_ms", _Number(0, NUMBER_MAX, " of milliseconds"), smaller=True),
    "expires": _Rule("expires_ms", _Number(1, NUMBER_MAX, " of milliseconds"), smaller=True),
    "max-length": _Rule("length_max", _COUNT, smaller=True),
    "max-length-bytes": _Rule("bytes_max", _COUNT, smaller=True),
    "overflow": _Rule("overflow", tuple(OVERFLOWS)),
    "dead-letter-exchange": _Rule("dead_exchange", str),
    "dead-letter-routing-key": _Rule("dead_key", str),
    "delivery-limit": _Rule("delivery_limit", _COUNT, smaller=True),
    "deduplication-window": _Rule("dedup_ms", _Number(0, NUMBER_MAX, " of milliseconds")),
    "single-active-consumer": _Rule("single_active", bool, in_policies=False),
    "max-priority": _Rule("priority_max", _Number(1, 255), in_policies=False),
    "paused": _Rule("paused", bool, in_arguments=False),
}
"""By the name in a policy. A queue's argument has `x-` before this name."""

POLICY_SETTINGS = (*(name for name, rule in RULES.items() if rule.in_policies), *KEY_SETTINGS)
"""All settings of a policy for queues."""
POLICY_NUMBERS = tuple(
    name
    for name in POLICY_SETTINGS
    if name in KEY_NUMBERS or (name in RULES and isinstance(RULES[name].values, _Number))
)
"""Settings of a policy whose value is a number."""
POLICY_FLAGS = tuple(
    name for name, rule in RULES.items() if rule.in_policies and rule.values is bool
)
"""Settings of a policy whose value is true or false."""

_DEFAULTS = QueueSettings()
_OVERFLOW_NAMES = {value: name for name, value in OVERFLOWS.items()}


_UNLIMITED: Mapping[str, int] = {"x-delivery-limit": -1, "x-max-priority": 0}
"""Arguments with which queues of RabbitMQ do without a limit that they have here only if they ask
for it."""


def without_unlimited(arguments: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Return a queue's arguments without those that only turn a limit off; None if none are left.

    This happens before a declaration gets into a log. `settings_of` refuses such values, and must
    go on doing so: it decides in `apply`, and nodes of two versions have to decide the same.
    """
    left = {
        name: value
        for name, value in (arguments or {}).items()
        if type(value) is not int or _UNLIMITED.get(name) != value
    }
    return left or None


def settings_of(
    arguments: Mapping[str, object] | None, policy: Mapping[str, object] | None = None
) -> QueueSettings | str:
    """Return the settings, or what is wrong with an argument. The text is the same on every
    replica.

    arguments: those of the queue's declaration. policy: the settings of the policy that applies to
    the queue.
    """
    arguments = arguments or {}
    values: dict[str, Any] = {}
    for name, rule in RULES.items():
        argument = f"x-{name}"
        if rule.in_arguments and argument in arguments:
            if fault := _fault(rule, arguments[argument]):
                return f"argument '{argument}' {fault}"
            values[rule.field] = _value(rule, arguments[argument])
    if "dead_key" in values and "dead_exchange" not in values:
        return "argument 'x-dead-letter-routing-key' needs 'x-dead-letter-exchange' beside it"
    for name, setting in (policy or {}).items():
        if fault := setting_fault(name, setting):
            return fault
        rule = RULES[name]
        value = _value(rule, setting)
        if rule.field not in values or (rule.smaller and value < values[rule.field]):
            values[rule.field] = value
    return QueueSettings(**values)


def described(settings: QueueSettings) -> dict[str, int | str | bool]:
    """Return the settings that differ from the defaults, by argument name without `x-`."""
    told: dict[str, int | str | bool] = {}
    for name, rule in RULES.items():
        value = getattr(settings, rule.field)
        if value != getattr(_DEFAULTS, rule.field):
            told[name] = _OVERFLOW_NAMES[value] if rule.field == "overflow" else value
    return told if settings.limits is None else {**told, **described_limits(settings.limits)}


def setting_fault(name: str, value: object) -> str:
    """Return what is wrong with one setting of a policy for queues; "" if nothing is."""
    rule = RULES.get(name)
    if rule is None or not rule.in_policies:
        # The text is part of a shard's state: it names the settings of the first version.
        known = ", ".join(
            name for name, rule in RULES.items() if rule.in_policies and rule.in_arguments
        )
        shown = name[:NAME_SHOWN]
        return f"setting '{shown}' is none that a policy can give a queue, which are {known}"
    fault = _fault(rule, value)
    return fault and f"setting '{name}' {fault}"


def unknown_setting(settings: Iterable[str]) -> str:
    """Return what is wrong with the first setting that no policy for queues has; "" if none is.

    Routers refuse it before it gets into a log. So this text may name settings of any version.
    """
    for name in settings:
        if name not in POLICY_SETTINGS:
            shown = name[:NAME_SHOWN]
            return f"setting '{shown}' is none that a policy can give a queue, which are " + (
                ", ".join(POLICY_SETTINGS)
            )
    return ""


def _fault(rule: _Rule, value: object) -> str:
    """Return what is wrong with a value; "" if nothing is."""
    values = rule.values
    if isinstance(values, _Number):
        if type(value) is not int:
            return f"must be a whole number{values.unit}, not {word_for(value)}"
        if value < values.least:
            return f"must be at least {values.least}, not {value}"
        return f"must be at most {values.most}, not {value}" if value > values.most else ""
    if values is bool:
        return "" if type(value) is bool else f"must be true or false, not {word_for(value)}"
    if type(value) is not str:
        return f"must be a string, not {word_for(value)}"
    if isinstance(values, type) or value in values:
        return ""
    return f"must be one of {', '.join(values)}"


def _value(rule: _Rule, value: object) -> object:
    """Return a valid value in the form that `QueueSettings` has."""
    if rule.field == "overflow":
        return int(OVERFLOWS[str(value)])
    if rule.field == "priority_max":
        assert isinstance(value, int)
        return min(value, PRIORITY_MAX)
    return value


# --- what a message asks for itself -------------------------------------------------------

_NUMBERS: Mapping[str, int] = {
    "ttl_ms": NUMBER_MAX,
    "dead_ttl_ms": NUMBER_MAX,
    "not_before_ms": NUMBER_MAX,
    "dedup_ms": NUMBER_MAX,
    "key": (1 << 64) - 1,
}
"""Option -> its largest value."""


def options_fault(options: Mapping[str, object], name_bytes_max: int) -> str:
    """Return what is wrong, with the name of the option; "" if nothing is."""
    for name, value in options.items():
        most = _NUMBERS.get(name)
        if most is not None:
            if type(value) is not int:
                return f"option '{name}' must be a whole number, not {word_for(value)}"
            if not 0 <= value <= most:
                return f"option '{name}' {value} is not between 0 and {most}"
        elif name == "dedup_id":
            if type(value) is not str:
                return f"option 'dedup_id' must be a string, not {word_for(value)}"
            length = len(value.encode())
            if not 1 <= length <= name_bytes_max:
                bounds = f"1 to {name_bytes_max} are allowed (name_bytes_max)"
                return f"option 'dedup_id' has {length} bytes; {bounds}"
        elif name == KEY_LOGGED:
            return f"option '{name}' is the broker's own: put the key into the header {KEY}"
    return ""


KEY_MAX = (1 << 64) - 1


class MessageOptions(NamedTuple):
    """The options of a message that its queues have to know."""

    due_ms: int | None  #: Unix time in ms before which the message is not ready
    ttl_ms: int | None  #: how long the message may be ready
    dead_ttl_ms: int | None  #: the same, in queues that then make it a dead letter
    key: int | None  #: see `protocol.task_key`
    dedup_hash: int | None  #: hash of the deduplication id
    dedup_ms: int | None  #: the window for this id; None: that of the queue
    key_name: str = ""  #: see `keys.py`
    is_exempt: bool = False  #: see `keys.EXEMPT`


NO_OPTIONS = MessageOptions(None, None, None, None, None, None)


def options_of(options: Mapping[str, object]) -> MessageOptions:
    dedup, key_name = options.get("dedup_id"), options.get(KEY_LOGGED)
    return MessageOptions(
        due_ms=_number(options.get("not_before_ms")),
        ttl_ms=_number(options.get("ttl_ms")),
        dead_ttl_ms=_number(options.get("dead_ttl_ms")),
        key=_number(options.get("key")),
        # A hash of 8 bytes, because there may be a million in a queue.
        dedup_hash=_hash(dedup) if type(dedup) is str else None,
        dedup_ms=_number(options.get("dedup_ms")),
        key_name=key_name if type(key_name) is str else "",
        is_exempt=key_name is EXEMPT,
    )


def _number(value: object) -> int | None:
    return value if type(value) is int and 0 <= value <= KEY_MAX else None


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")
