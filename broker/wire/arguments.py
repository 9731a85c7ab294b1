"""Protocol for changing the arguments of an existing queue or exchange. Requires `Release.V0_6`.

A declaration never changes arguments, because old and new code both declare during a deploy. Only
`ApplyArguments` does, which a worker sends once, when it starts.
"""

from typing import Final, NamedTuple

from broker.wire.base import Arguments, ClientCommand, ClientOperation
from broker.wire.key_limits import KEY_SETTINGS
from broker.wire.settings import RULES

QUEUE_ARGUMENTS: Final = (
    *(f"x-{name}" for name, rule in RULES.items() if rule.in_arguments),
    *(f"x-{name}" for name in KEY_SETTINGS),
)
"""The queue arguments that have an effect. Others stay as they were first declared."""

EXCHANGE_TYPE: Final = "type"
"""Names an exchange's type among its arguments. An exchange without it is a direct exchange."""

BOUNDS: Final = ("x-max-length", "x-max-length-bytes", "x-overflow", "x-expires")
"""The queue arguments whose change could drop messages, and which therefore may have to wait."""

ALREADY_EXISTS: Final = "already exists with"
"""The fixed phrase that rejects a different declaration. A flag or `kind` and `=` may follow."""


class ApplyArguments(ClientOperation, frozen=True, tag=230):
    """Set an application's arguments on a queue or exchange. Reply: `AppliedArguments`.

    The arguments that this application set earlier, and no longer names, are removed.
    """

    name: str
    application: str
    arguments: Arguments
    is_exchange: bool = False


class ArgumentsApply(ClientCommand, frozen=True, tag=230):
    """Set an application's arguments on a queue or exchange. A value of None removes one."""

    name: str
    application: str
    arguments: Arguments
    is_exchange: bool


class AppliedArguments(NamedTuple):
    """The effect of `ApplyArguments` on the arguments that it can change."""

    before: Arguments
    after: Arguments
    unowned: list[str]  #: the arguments that stay although no application has set them
    auto_delete: bool


def bounds_of(arguments: Arguments | None) -> Arguments:
    """Return the `BOUNDS` among a queue's arguments."""
    return {name: arguments[name] for name in BOUNDS if name in arguments} if arguments else {}


def with_bounds(arguments: Arguments | None, bounds: Arguments) -> Arguments | None:
    """Return a queue's arguments with their `BOUNDS` replaced."""
    others = {name: value for name, value in (arguments or {}).items() if name not in BOUNDS}
    return others | bounds or None
