"""Wraps strings and numbers as enum members or subclasses, as applications often do."""

from collections.abc import Callable
from enum import Enum
from typing import Any

Variant = Callable[[Any], Any]


def enum_member(value: Any) -> Any:
    """Return an enum member like Django's `TextChoices`, but whose `str()` is its name."""
    members: Any = Enum("members", {"MEMBER": value}, type=type(value))
    return members.MEMBER


def subclass_instance(value: Any) -> Any:
    """Return the value as an instance of a subclass, like Django's `SafeString`."""
    return type("Subclass", (type(value),), {})(value)


VARIANTS: tuple[Variant, ...] = (enum_member, subclass_instance)
