"""Matches message headers against the arguments of a binding to a headers exchange.

The binding's `x-match` argument selects the mode. With `all` (the default), every field of the
binding must match; with `any`, at least one must. Both modes ignore fields that start with `x-`.
The modes `all-with-x` and `any-with-x` include those fields.

If a field is None in the binding, the message must have that header with any value. Otherwise the
type and value must be equal by AMQP's rules.
"""

from collections.abc import Mapping
from typing import NamedTuple

from broker.wire.base import describe_type, strictly_equal
from broker.wire.commands import Arguments

MATCHES = ("all", "any", "all-with-x", "any-with-x")


class Condition(NamedTuple):
    """The headers that a binding requires."""

    every: bool
    fields: tuple[tuple[str, object], ...]

    def holds(self, headers: Mapping[str, object]) -> bool:
        """Return whether the given message headers satisfy the condition."""
        found = (_has(headers, name, value) for name, value in self.fields)
        return all(found) if self.every else any(found)


def condition_of(arguments: Arguments | None) -> Condition:
    """Parse a binding's arguments, which must have passed `condition_fault`."""
    arguments = arguments or {}
    match = arguments.get("x-match", "all")
    return Condition(
        every=match.startswith("all"),
        fields=tuple(
            (name, value)
            for name, value in arguments.items()
            if name != "x-match" and (match.endswith("-with-x") or not name.startswith("x-"))
        ),
    )


def condition_fault(arguments: Arguments | None) -> str:
    """Return an error for invalid binding arguments, or "" if they are valid."""
    match = (arguments or {}).get("x-match", "all")
    if type(match) is not str:
        return f"argument 'x-match' must be a string, not {describe_type(match)}"
    return "" if match in MATCHES else f"argument 'x-match' must be one of {', '.join(MATCHES)}"


def no_headers() -> Mapping[str, object]:
    """Return an empty mapping, for messages without headers."""
    return {}


def _has(headers: Mapping[str, object], name: str, value: object) -> bool:
    return name in headers and (value is None or strictly_equal(value, headers[name]))
