"""The randomness interface of the Raft core, and a small seeded implementation."""

from typing import Protocol

_MASK = (1 << 64) - 1


class RandomSource(Protocol):
    """The subset of `random.Random` that the Raft core uses."""

    def randrange(self, stop: int, /) -> int:
        """Return a random integer in [0, `stop`)."""
        ...


class SeededRandom:
    """A deterministic SplitMix64 generator that does not depend on the `random` module."""

    __slots__ = ("_state",)

    def __init__(self, seed: int) -> None:
        self._state = seed & _MASK

    def randrange(self, stop: int, /) -> int:
        """Return a random integer in [0, `stop`). `stop` must be much less than 2**64."""
        self._state = (self._state + 0x9E3779B97F4A7C15) & _MASK
        z = self._state
        z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
        return (z ^ (z >> 31)) % stop
