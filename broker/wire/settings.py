"""Parses and validates queue settings and per-message options.

A queue's settings come from its arguments and from the matching policy:

argument (policy: without `x-`)      value                                    if both are set
x-message-ttl                        ms, at least 0                           the smaller
x-expires                            ms, at least 1                           the smaller
x-max-length                         ready messages, at least 0               the smaller
x-max-length-bytes                   bytes of ready messages, at least 0      the smaller
x-delivery-limit                     requeues, at least 0                     the smaller
x-overflow                           drop-head, reject-publish(-dlx)          the argument
x-dead-letter-exchange               name, "" is the default exchange         the argument
x-dead-letter-routing-key            routing key                              the argument
x-deduplication-window               ms, at least 0                           the argument
x-single-active-consumer             true or false                            not in a policy
x-max-priority                       1 to 255; above 9 means 9                not in a policy
paused, only in a policy             true or false
x-running, x-rate and others         see `key_limits.py`

Any other argument is stored and displayed but has no effect, whereas an unknown policy setting is
an error. `without_unlimited` removes the values that mean "no limit" in RabbitMQ 4.

Message options are passed in `Publish.options`:

    ttl_ms         int, how long the message may wait for delivery
    dead_ttl_ms    int, like ttl_ms, but only in queues that dead-letter expired messages; other
                   queues deliver the message regardless of its age and let the consumer decide
    not_before_ms  int, Unix time before which the message is not delivered
    dedup_id       str, each queue accepts only one message with this id within the window
    dedup_ms       int, the deduplication window; defaults to the queue's window
    dedup_task     str, the task id, added by the node so that merged calls get its result
    key            int, 0 to 2^64 - 1, see `task_key`

`deduplication.py` defines two more. Any other option is passed through unchanged. Routers reject
invalid values before they reach the log, and an invalid value that is in the log anyway is ignored.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, NamedTuple

import msgspec

from broker.wire.base import describe_type
from broker.wire.deduplication import RELAY_LOGGED, RelayIds, id_digest, relay_ids_of
from broker.wire.key_limits import KEY_NUMBERS, KEY_SETTINGS, KeyLimits, limits_as_settings
from broker.wire.keys import EXEMPT, KEY, KEY_LOGGED
from broker.wire.resends import RESEND_LOGGED, Resend, resend_of
from broker.wire.set_aside import RESTORE_RULE, TASK_LOGGED, TaskRule
from broker.wire.unique import UNIQUE, UNIQUE_LOGGED, UniqueCall, unique_call_of

PRIORITY_MAX = 9
DEDUP_MS = 300_000
NUMBER_MAX = (1 << 53) - 1
"""Maximum value of any numeric setting.

JSON represents this value exactly. As a number of milliseconds, it is about 285,000 years.
"""


NAME_SHOWN = 64
"""Maximum length of an unknown setting name that is quoted in an error message.

The length is limited because these messages are stored in the replicated state.
"""


class Overflow(IntEnum):
    """What a queue does when it reaches its length limit."""

    DROP_HEAD = 0  #: drop the oldest message of the lowest priority
    REJECT_PUBLISH = 1  #: reject the new message
    REJECT_PUBLISH_DLX = 2  #: reject the new message and dead-letter it


OVERFLOWS = {
    "drop-head": Overflow.DROP_HEAD,
    "reject-publish": Overflow.REJECT_PUBLISH,
    "reject-publish-dlx": Overflow.REJECT_PUBLISH_DLX,
}


class QueueSettings(msgspec.Struct, frozen=True, array_like=True):
    """The effective settings of a queue. None means unlimited."""

    ttl_ms: int | None = None  #: time to live of a ready message
    expires_ms: int | None = None  #: idle time after which the queue is deleted
    length_max: int | None = None  #: maximum number of ready messages
    bytes_max: int | None = None  #: maximum total size of the ready messages
    overflow: int = Overflow.DROP_HEAD
    dead_exchange: str | None = None  #: "" is the default exchange
    dead_key: str | None = None  #: None: keep the message's routing key
    delivery_limit: int | None = None  #: maximum number of times that a message is requeued
    single_active: bool = False
    priority_max: int = PRIORITY_MAX
    dedup_ms: int = DEDUP_MS  #: deduplication window; 0: disabled
    paused: bool = False  #: the queue accepts messages but does not deliver them
    limits: KeyLimits | None = None  #: concurrency and rate limits
    tasks: tuple[TaskRule, ...] = ()  #: the virtual host's paused and gradually resumed task names

    @property
    def has_restore_pause(self) -> bool:
        """Whether the pause after a restore applies, which also delays finalization."""
        return self.paused and RESTORE_RULE in self.tasks


class _Number(NamedTuple):
    """The inclusive bounds and the unit of an integer setting."""

    least: int
    most: int
    unit: str = ""


class _Rule(NamedTuple):
    """The definition of a setting: its field, valid values and precedence."""

    field: str
    values: type[str] | type[bool] | tuple[str, ...] | _Number
    in_policies: bool = True
    in_arguments: bool = True
    #: if both are set, the smaller value applies; otherwise the argument does
    smaller: bool = False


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
"""Rules by policy setting name. Queue arguments have the prefix `x-`."""

POLICY_SETTINGS = (*(name for name, rule in RULES.items() if rule.in_policies), *KEY_SETTINGS)
"""Names of all policy settings for queues."""
POLICY_NUMBERS = tuple(
    name
    for name in POLICY_SETTINGS
    if name in KEY_NUMBERS or (name in RULES and isinstance(RULES[name].values, _Number))
)
"""Names of the numeric policy settings."""
POLICY_FLAGS = tuple(
    name for name, rule in RULES.items() if rule.in_policies and rule.values is bool
)
"""Names of the boolean policy settings."""

_DEFAULTS = QueueSettings()
_OVERFLOW_NAMES = {value: name for name, value in OVERFLOWS.items()}


_UNLIMITED: Mapping[str, int] = {"x-delivery-limit": -1, "x-max-priority": 0}
"""Argument values that disable a limit in RabbitMQ. In RaftMQ, these limits are off by default."""


def without_unlimited(arguments: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Return a queue's arguments without those that only disable a limit, or None if none remain.

    This runs before a declaration reaches the log. `settings_of` must keep rejecting such values,
    because it runs in `apply`, where nodes of different versions have to reach the same decision.
    """
    left = {
        name: value
        for name, value in (arguments or {}).items()
        if type(value) is not int or _UNLIMITED.get(name) != value
    }
    return left or None


_IGNORED = frozenset(
    {
        *("x-queue-type", "x-queue-mode", "x-queue-version", "x-dead-letter-strategy"),
        *("x-queue-master-locator", "x-queue-leader-locator", "x-quorum-initial-group-size"),
        *("ha-mode", "x-ha-policy"),
    }
)
"""RabbitMQ's arguments for storing and replicating a queue, which have no effect in RaftMQ."""


def with_ignored_from(existing: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a redeclaration's arguments, with the ignored ones taken from the existing queue.

    RabbitMQ adds `x-queue-type` by itself, so its exports differ from what applications declare.
    """
    own = {name: value for name, value in given.items() if name not in _IGNORED}
    return own | {name: value for name, value in existing.items() if name in _IGNORED}


def settings_of(
    arguments: Mapping[str, object] | None, policy: Mapping[str, object] | None = None
) -> QueueSettings | str:
    """Combine a queue's declared arguments with its policy's settings.

    Return the effective settings, or an error message if a value is invalid. The message is
    identical on every replica.
    """
    arguments = arguments or {}
    values: dict[str, Any] = {}
    for name, rule in RULES.items():
        argument = f"x-{name}"
        if rule.in_arguments and argument in arguments:
            if fault := _rule_error(rule, arguments[argument]):
                return f"argument '{argument}' {fault}"
            values[rule.field] = _convert_value(rule, arguments[argument])
    if "dead_key" in values and "dead_exchange" not in values:
        return "argument 'x-dead-letter-routing-key' requires 'x-dead-letter-exchange'"
    for name, setting in (policy or {}).items():
        if fault := setting_error(name, setting):
            return fault
        rule = RULES[name]
        value = _convert_value(rule, setting)
        if rule.field not in values or (rule.smaller and value < values[rule.field]):
            values[rule.field] = value
    return QueueSettings(**values)


def settings_as_arguments(settings: QueueSettings) -> dict[str, int | str | bool]:
    """Return the settings that differ from the defaults, by argument name without `x-`."""
    told: dict[str, int | str | bool] = {}
    for name, rule in RULES.items():
        value = getattr(settings, rule.field)
        if value != getattr(_DEFAULTS, rule.field):
            told[name] = _OVERFLOW_NAMES[value] if rule.field == "overflow" else value
    return told if settings.limits is None else {**told, **limits_as_settings(settings.limits)}


def setting_error(name: str, value: object) -> str:
    """Return an error message for an invalid queue policy setting, or "" if it is valid."""
    rule = RULES.get(name)
    if rule is None or not rule.in_policies:
        known = ", ".join(POLICY_SETTINGS)
        shown = name[:NAME_SHOWN]
        return f"'{shown}' is not a policy setting for queues; valid settings are {known}"
    fault = _rule_error(rule, value)
    return fault and f"setting '{name}' {fault}"


def _rule_error(rule: _Rule, value: object) -> str:
    """Return an error message if `value` violates `rule`, or "" if it is valid."""
    values = rule.values
    if isinstance(values, _Number):
        if type(value) is not int:
            return f"must be a whole number{values.unit}, not {describe_type(value)}"
        if value < values.least:
            return f"must be at least {values.least}, not {value}"
        return f"must be at most {values.most}, not {value}" if value > values.most else ""
    if values is bool:
        return "" if type(value) is bool else f"must be true or false, not {describe_type(value)}"
    if type(value) is not str:
        return f"must be a string, not {describe_type(value)}"
    if isinstance(values, type) or value in values:
        return ""
    return f"must be one of {', '.join(values)}"


def _convert_value(rule: _Rule, value: object) -> object:
    """Convert a valid value to its representation in `QueueSettings`."""
    if rule.field == "overflow":
        return int(OVERFLOWS[str(value)])
    if rule.field == "priority_max":
        assert isinstance(value, int)
        return min(value, PRIORITY_MAX)
    return value


# --- message options ----------------------------------------------------------------------

_NUMBERS: Mapping[str, int] = {
    "ttl_ms": NUMBER_MAX,
    "dead_ttl_ms": NUMBER_MAX,
    "not_before_ms": NUMBER_MAX,
    "dedup_ms": NUMBER_MAX,
    "key": (1 << 64) - 1,
}
"""Maximum value of each numeric option."""


def options_error(options: Mapping[str, object], name_bytes_max: int) -> str:
    """Return an error message for the first invalid message option, or "" if all are valid."""
    for name, value in options.items():
        most = _NUMBERS.get(name)
        if most is not None:
            if type(value) is not int:
                return f"option '{name}' must be a whole number, not {describe_type(value)}"
            if not 0 <= value <= most:
                return f"option '{name}' {value} is not between 0 and {most}"
        elif name == "dedup_id":
            if type(value) is not str:
                return f"option 'dedup_id' must be a string, not {describe_type(value)}"
            length = len(value.encode())
            if not 1 <= length <= name_bytes_max:
                bounds = f"1 to {name_bytes_max} are allowed (name_bytes_max)"
                return f"option 'dedup_id' has {length} bytes; {bounds}"
        elif name == KEY_LOGGED:
            return (
                f"option '{name}' is reserved for the broker: "
                f"set the fairness key in the {KEY} header"
            )
        elif name == UNIQUE_LOGGED:
            return f"option '{name}' is reserved for the broker: use the header {UNIQUE}"
        elif name in (RELAY_LOGGED, RESEND_LOGGED, TASK_LOGGED):
            return f"option '{name}' is reserved for the broker"
    return ""


KEY_MAX = (1 << 64) - 1


class MessageOptions(NamedTuple):
    """The message options that affect how a queue handles the message."""

    due_ms: int | None  #: Unix time in ms before which the message is not ready
    ttl_ms: int | None  #: how long the message may wait once it is ready
    dead_ttl_ms: int | None  #: like `ttl_ms`, but only in queues that dead-letter on expiry
    key: int | None  #: see `protocol.task_key`
    dedup_hash: int | None  #: hash of the deduplication id
    dedup_ms: int | None  #: deduplication window; None: the queue's window
    key_name: str = ""  #: fairness key; see `keys.py`
    is_exempt: bool = False  #: see `keys.EXEMPT`
    unique: UniqueCall | None = None
    relay: RelayIds | None = None
    task: str = ""  #: the task's name, if it was paused at the time of the publish
    resend: Resend | None = None


NO_OPTIONS = MessageOptions(None, None, None, None, None, None)


def options_of(options: Mapping[str, object]) -> MessageOptions:
    dedup, key_name = options.get("dedup_id"), options.get(KEY_LOGGED)
    return MessageOptions(
        due_ms=_number(options.get("not_before_ms")),
        ttl_ms=_number(options.get("ttl_ms")),
        dead_ttl_ms=_number(options.get("dead_ttl_ms")),
        key=_number(options.get("key")),
        dedup_hash=_hash(dedup) if type(dedup) is str else None,
        dedup_ms=_number(options.get("dedup_ms")),
        key_name=key_name if type(key_name) is str else "",
        is_exempt=key_name is EXEMPT,
        unique=unique_call_of(options[UNIQUE_LOGGED]) if UNIQUE_LOGGED in options else None,
        relay=relay_ids_of(options[RELAY_LOGGED]) if RELAY_LOGGED in options else None,
        task=task if type(task := options.get(TASK_LOGGED)) is str else "",
        resend=resend_of(options[RESEND_LOGGED]) if RESEND_LOGGED in options else None,
    )


def _number(value: object) -> int | None:
    return value if type(value) is int and 0 <= value <= KEY_MAX else None


def _hash(text: str) -> int:
    return int.from_bytes(id_digest(text), "little")
