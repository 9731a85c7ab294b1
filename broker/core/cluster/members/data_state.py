"""The state of a node's data, which determines whether it serves, is rebuilt or exits.

A verdict is about one store, not about a path, at which another volume can appear at any time. So
it counts only while the directory still has the store that was judged.
"""

from collections.abc import Hashable
from enum import Enum
from typing import NamedTuple

from broker.core.cluster.notices import Notices, Wait
from broker.wire.peers import Cause

FORK_MS = 5000
"""How long a fork must be seen before it is reported. A lagging node list briefly resembles one."""


class DataState(Enum):
    """What a node's data is good for. A state that a rebuild fixes is named after its `Cause`."""

    USABLE = "usable"
    EMPTY = "empty"
    REPLACED = "replaced"
    DAMAGED = "damaged"
    OUTDATED = "outdated"
    REQUESTED = "requested"
    FULL = "full"
    HELD = "held"  #: it must not change, because an operator is recovering the cluster from it
    UNKNOWN = "unknown"  #: the cluster has never had this directory
    UNSUPPORTED = "unsupported"  #: it cannot be used with this version or these settings
    REMOVED = "removed"  #: the node is no longer a member

    @property
    def cause(self) -> Cause | None:
        """The reason with which the node asks to be rebuilt, or None if it does not."""
        return Cause.__members__.get(self.name)


class DataVerdict(NamedTuple):
    """The state of one store, with the evidence."""

    state: DataState
    text: str = ""
    may_resume: bool = False  #: the store is used again unless a rebuild is granted soon
    stamp: Hashable = None  #: the store's `Contents.stamp` after it was closed


class DataStatus:
    """What a running node has found out about its own data and that of its peers."""

    def __init__(self) -> None:
        self.verdict: DataVerdict | None = None  #: why this node must stop using its data
        self.wanted_rebuilds: set[Cause] = set()  #: why this node is to be rebuilt when it can
        self.plans_rebuild = False  #: see `PlannedRebuild`
        self.waiting_rebuilds = Notices[Wait]()  #: why nodes cannot be rebuilt yet
        self.forks = Notices[str](confirm_ms=FORK_MS)  #: peers whose data contradicts this node's
        self.clones = Notices[str]()  #: rejected processes that claim to be peers


class Contents(NamedTuple):
    """What a data directory contained when it was examined."""

    stamp: Hashable = None  #: changes when the data file is modified or exchanged
    has_store: bool = False  #: even one that cannot be read
    disk: bytes = b""  #: the store's disk ID, if it can be read
    is_requested: bool = False  #: an operator has asked for a rebuild
    outdated: str = ""  #: the recorded evidence that the store has lost writes
    kept: str = ""  #: the recorded evidence that the store contradicts its peers
    is_held: bool = False  #: an in-place recovery has started


def decide(found: Contents, earlier: DataVerdict | None = None) -> DataVerdict:
    """Return the state of a directory, given the verdict with which the node has last stopped."""
    if found.is_held:
        verdict = DataVerdict(DataState.HELD)
    elif not found.has_store:
        verdict = DataVerdict(DataState.EMPTY)
    elif found.outdated:
        verdict = DataVerdict(DataState.OUTDATED, found.outdated)
    elif earlier is not None and _still_applies(earlier, found):
        verdict = earlier
    else:
        verdict = DataVerdict(DataState.USABLE)
    # A usable node starts despite a request, and stops once the cluster can do without it.
    if found.is_requested and verdict.state.cause is not None:
        verdict = verdict._replace(state=DataState.REQUESTED)
    return verdict._replace(stamp=found.stamp)


def _still_applies(verdict: DataVerdict, found: Contents) -> bool:
    is_canceled = verdict.state is DataState.REQUESTED and not found.is_requested
    return verdict.stamp == found.stamp and not is_canceled and verdict.state is not DataState.HELD
