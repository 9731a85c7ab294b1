"""Functions whose annotations are neither strings nor possible to evaluate."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

evaluated = []


def total(numbers: Sequence[int]) -> int:
    return sum(numbers)


def bound_total(self, numbers: Sequence[int]) -> int:
    return sum(numbers)


def count(items: Sequence[str]) -> int:
    return len(items)


def first[T](items: Sequence[T]) -> T:
    return items[0]


def observed(user, password: evaluated.append("password") = "", *, retries=3): ...


class Total:
    __name__ = "total"

    def __call__(self, numbers: Sequence[int]) -> int:
        return sum(numbers)
