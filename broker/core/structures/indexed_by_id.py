"""A dictionary of messages that also supports range queries."""

from array import array
from collections.abc import Iterable
from typing import Any

from broker.core.structures.sorted_ids import SortedIds


class IndexedById[V](dict[int, V]):
    """A dictionary whose message ids are also kept sorted, for range queries.

    Modify it only by assignment and `pop`.
    """

    __slots__ = ("ids",)

    def __init__(self, items: Iterable[tuple[int, V]] = ()) -> None:
        super().__init__(items)
        self.ids = SortedIds()
        self.ids.extend(array("Q", sorted(self)), 0)

    def __setitem__(self, id: int, value: V) -> None:
        super().__setitem__(id, value)
        self.ids.add(id)

    def pop(self, id: int, *default: Any) -> Any:
        self.ids.discard(id)
        return super().pop(id, *default)
