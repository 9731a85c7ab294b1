"""Checks the names, prefetch windows and argument tables in operations against size limits."""

from collections.abc import Container, Mapping
from functools import cache
from typing import Final

from broker.config import Config
from broker.wire.base import ClientOperation
from broker.wire.commands import Arguments, encode_arguments
from broker.wire.plans import (
    reject_if,
)

NESTING_MAX: Final = 32
"""Maximum nesting depth of arguments and options.

Every replica must encode and decode the same data, each at a different call stack depth. Near
Python's recursion limit, only some replicas would fail, and their states would diverge.
"""

NAMES: Final = (
    "queue",
    "name",
    "exchange",
    "routing_key",
    "kind",
    "destination",
    "source",
    "pattern",
    "apply_to",
)
"""Operation fields that are subject to `name_bytes_max`."""


def check_fields(operation: ClientOperation, limits: Config) -> None:
    """Reject an operation if a name, prefetch window or argument table exceeds its limit."""
    for field in _names_of(type(operation)):
        text = getattr(operation, field)
        if isinstance(text, str):
            reject_if(limits.length_error(field, text, "name_bytes_max"))
    window = getattr(operation, "window", 0)
    if not 0 <= window <= limits.window_max:
        reject_if(f"window {window} is not between 0 and {limits.window_max} (window_max)")
    for table in ("arguments", "settings"):
        arguments: Arguments | None = getattr(operation, table, None)
        if arguments is None:
            continue
        if nests_deeper(arguments, NESTING_MAX):
            reject_if(f"{table} are nested more than {NESTING_MAX} levels deep")
        size, most = len(encode_arguments(arguments)), limits.header_bytes_max
        if size > most:
            reject_if(f"{table} are {size} bytes in total; the limit is {most} (header_bytes_max)")


def grants_error(grants: Mapping[str, int], limits: Config, vhosts: Container[str]) -> str:
    """Return an error message if a grant's virtual host is invalid. `vhosts` are those in use."""
    for vhost, role in grants.items():
        if fault := limits.length_error("vhost", vhost, "name_bytes_max"):
            return fault
        if vhost != vhost.strip() and role and vhost not in vhosts:
            return (
                f"virtual host '{vhost}' does not exist, and its name has leading or trailing "
                "whitespace"
            )
    return ""


@cache
def _names_of(kind: type[ClientOperation]) -> tuple[str, ...]:
    """Return the fields of an operation type that are subject to `name_bytes_max`."""
    fields: tuple[str, ...] = getattr(kind, "__struct_fields__", ())
    return tuple(field for field in fields if field in NAMES)


def nests_deeper(value: object, levels: int) -> bool:
    """Return whether `value` has more than `levels` levels of nested containers."""
    if isinstance(value, dict):
        value = [*value, *value.values()]  # keys can be arrays too
    if not isinstance(value, list | tuple):
        return False
    return levels == 0 or any(nests_deeper(inner, levels - 1) for inner in value)
