"""How much of a limit is in use. Nodes measure it, and `broker.health.limits` reports it."""

from typing import Final

import msgspec

WARNING_RATIO: Final = 0.8
"""Fraction of a limit at which a warning is reported."""


class LimitUsage(msgspec.Struct, frozen=True):
    """The usage of a limit on something that accumulates."""

    limit: str  #: the name of the setting, or a name in the same style if the limit is fixed
    used: int
    maximum: int
    holder: str = ""  #: such as "shard 3"; "": the cluster, or the queue that reports it

    @property
    def ratio(self) -> float:
        return self.used / max(1, self.maximum)


def is_near(used: int, maximum: int) -> bool:
    """Return whether a limit calls for a warning. A maximum of 0 lets nothing accumulate."""
    return maximum > 0 and used / maximum >= WARNING_RATIO
