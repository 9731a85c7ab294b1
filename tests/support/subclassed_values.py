"""The forms in which applications pass strings and numbers: enum members and subclasses."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any

Variant = Callable[[Any], Any]


def enum_member(value: Any) -> Any:
    """Like Django's `TextChoices` or an `IntEnum`, but `str()` returns the member's name."""
    members: Any = Enum("members", {"MEMBER": value}, type=type(value))
    return members.MEMBER


def subclass_instance(value: Any) -> Any:
    """Like Django's `SafeString`."""
    return type("Subclass", (type(value),), {})(value)


VARIANTS: tuple[Variant, ...] = (enum_member, subclass_instance)
