"""Mutants of rebuilds, and of the detection of old disks and forks."""

import pytest

from broker import config
from broker.core.cluster.fork_check import ForkCheck
from broker.core.cluster.members import data_state, rebuilds
from broker.core.cluster.members.membership import NodeList
from broker.core.cluster.write_counts import WriteCounts
from broker.server.engine import Engine
from tests.mutants.edit import edit
from tests.mutants.judges import OLD_DISKS, REPAIR
from tests.mutants.mutant import mutant


@mutant(REPAIR)
def old_incarnation_votes(patch: pytest.MonkeyPatch) -> None:
    """The frames of a replaced disk are accepted when it reappears."""
    old = "record = cluster.members.get(name)"
    new = f"{old}\n    if record and frame.disk in record.former: return cluster.peers.get(name)"
    edit(patch, NodeList, "admit", old, new)


@mutant(REPAIR)
def incarnation_is_not_in_raft_id(patch: pytest.MonkeyPatch) -> None:
    """A rebuilt node has the Raft ID of its predecessor, whose votes it has forgotten."""
    with pytest.MonkeyPatch.context() as scratch:
        edit(scratch, config, "raft_id", "if incarnation else", "if False else")
        code = config.raft_id.__code__
    patch.setattr(config.raft_id, "__code__", code)  # many modules import the function by name


@mutant(REPAIR)
def rebuild_without_majority(patch: pytest.MonkeyPatch) -> None:
    """A node discards its data although a shard has no majority without it."""
    edit(patch, rebuilds, "_why_needed", "range(cluster.config.shards)", "()")
    edit(patch, rebuilds, "why_not_granted", "has_data and", "False and")


@mutant(REPAIR)
def write_counts_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    """An old copy of a disk votes and acknowledges entries."""
    edit(patch, WriteCounts, "accepts", "self._handle_lost_writes(frame)", "pass")
    edit(patch, WriteCounts, "accepts", "return False", "pass")


@mutant(REPAIR)
def write_counts_are_lost_in_restart(patch: pytest.MonkeyPatch) -> None:
    """Peers that have restarted do not recognize an old copy of a disk."""
    edit(patch, WriteCounts, "saved_count", "self._saved.by_disk.get(disk, 0)", "0")


@mutant(REPAIR)
def late_volume_is_ignored(patch: pytest.MonkeyPatch) -> None:
    """A running node keeps the directory that a volume has hidden."""
    edit(patch, Engine, "report_other_data", "found is None or", "True or")


@mutant(REPAIR)
def verdict_outlasts_its_store(patch: pytest.MonkeyPatch) -> None:
    """A volume that is mounted late is discarded as empty."""
    edit(patch, data_state, "_still_applies", "verdict.stamp == found.stamp and", "")


@mutant(OLD_DISKS)
def fork_is_not_detected(patch: pytest.MonkeyPatch) -> None:
    """A node follows a leader that lacks entries which the node has committed."""
    edit(patch, ForkCheck, "accepts", "if not is_known and", "if False and")
