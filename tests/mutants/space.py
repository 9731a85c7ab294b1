"""Mutants of the rules by which a full node stands aside."""

import pytest

from broker.core.cluster import space_quorum
from broker.core.cluster.standing_aside import StandingAside
from broker.core.cluster.write_budget import WriteBudget
from broker.server.space import SpaceService
from tests.mutants.edit import edit
from tests.mutants.judges import FULL_NODES, STANDING_ASIDE
from tests.mutants.mutant import mutant


@mutant(FULL_NODES)
def full_node_is_never_needed(patch: pytest.MonkeyPatch) -> None:
    """A node keeps standing aside although its shards have lost their majority."""
    edit(patch, StandingAside, "_update_aside", "space_quorum.is_needed(cluster)", "False")


@mutant(FULL_NODES)
def one_node_outvotes_another(patch: pytest.MonkeyPatch) -> None:
    """A node stands aside although only a minority has more free space."""
    old = "_have_majorities(cluster, roomy, without=node)"
    edit(patch, space_quorum, "is_outvoted", old, "any(roomy)")


@mutant(FULL_NODES)
def any_more_room_outvotes(patch: pytest.MonkeyPatch) -> None:
    """Of nodes that fill up together, the first one stands aside."""
    edit(patch, space_quorum, "_has_more_room", "_gap(each)", "0")


@mutant(FULL_NODES)
def no_write_budget(patch: pytest.MonkeyPatch) -> None:
    """A node accepts more entries between two measurements than its disk holds."""
    edit(patch, WriteBudget, "reset", "max(0, left)", "math.inf")


@mutant(STANDING_ASIDE)
def full_node_is_rebuilt_without_fork_check(patch: pytest.MonkeyPatch) -> None:
    """A full node gives up data that it could not compare with its leaders' history."""
    old = "cluster.pressure.unforked.issuperset(cluster.shards)"
    edit(patch, StandingAside, "_can_rebuild", old, "True")


@mutant(STANDING_ASIDE)
def eviction_follows_scarcest_node(patch: pytest.MonkeyPatch) -> None:
    """Results are evicted for a full node that is outvoted, or needed only briefly."""
    edit(patch, SpaceService, "_scarcest", "binds(cluster, node, gauge)", "True")
    edit(patch, SpaceService, "_scarcest", "GRACE_MS", "0")
