"""Mutants of replica moves: the replication factor, and stand-ins for absent nodes."""

import pytest

from broker.core.cluster import replica_moves
from broker.core.cluster.members import rebalance
from broker.core.cluster.members.placement import Placement
from broker.core.cluster.members.stand_ins import StandIns
from broker.core.metadata.nodes import Members
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import REPLICA_MOVES, STAND_INS
from tests.mutants.mutant import mutant


@mutant(STAND_INS)
def stand_in_without_majorities(patch: pytest.MonkeyPatch) -> None:
    """Replicas start to move although a shard has no majority."""
    edit(
        patch,
        StandIns,
        "_replace",
        "cluster.has_majorities(sets, cluster.connected(), name)",
        "True",
    )


@mutant(STAND_INS)
def absent_node_is_no_learner(patch: pytest.MonkeyPatch) -> None:
    """An absent node leaves its shards, so it deletes its replicas when it returns."""
    edit(patch, Placement, "_new_target", "in rows]", "in ()]")


@mutant(STAND_INS)
def stand_in_ignores_zones(patch: pytest.MonkeyPatch) -> None:
    """A stand-in puts the majority of a shard into one zone."""
    edit(patch, StandIns, "_candidates", "count <= there[zones[absent]]", "True")


@mutant(STAND_INS)
def stand_in_ignores_space(patch: pytest.MonkeyPatch) -> None:
    """A spare is given replicas that do not fit."""
    edit(patch, StandIns, "_can_take", "space_error(cluster, name, shards)", "False")


@mutant(REPLICA_MOVES)
def outdated_stand_ins_apply(patch: pytest.MonkeyPatch) -> None:
    """Stand-ins that were chosen for an earlier node list are applied."""
    edit(patch, Members, "set_stand_ins", "command.version == self.version", "True")


@mutant(REPLICA_MOVES)
def placement_keeps_founding_factor(patch: pytest.MonkeyPatch) -> None:
    """The replicas are placed by the `--replication-factor` that the cluster was created with."""
    edit(patch, Placement, "replicas", "self.replication_factor", "self.founding_factor")


@mutant(REPLICA_MOVES)
def dead_newcomer_blocks_promotions(patch: pytest.MonkeyPatch) -> None:
    """No new replica gets a vote while another new one is down."""
    edit_everywhere(patch, "next_move", "if not coming or", "if True or", replica_moves, rebalance)


@mutant(REPLICA_MOVES)
def move_completes_before_commit_is_known(patch: pytest.MonkeyPatch) -> None:
    """Former voters delete their replicas while an election still needs them."""
    edit(patch, rebalance, "_is_safe", "> shard.changed_at", ">= shard.changed_at")
