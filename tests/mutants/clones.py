"""Mutants of the guards against cloned disks."""

import pytest

from broker.core.cluster.fork_check import ForkCheck
from broker.core.cluster.members.addresses import PeerAddresses
from broker.core.cluster.members.clones import CloneCheck
from broker.core.cluster.members.membership import NodeList
from broker.core.cluster.write_counts import WriteCounts
from tests.mutants.edit import edit
from tests.mutants.judges import CLONES, STAGING
from tests.mutants.mutant import mutant


@mutant(STAGING)
def relocated_node_dials_stored_addresses(patch: pytest.MonkeyPatch) -> None:
    """Staging dials production."""
    edit(patch, PeerAddresses, "choose", "not self.is_relocated", "True")


@mutant(STAGING)
def relocated_leader_keeps_stored_addresses(patch: pytest.MonkeyPatch) -> None:
    """Staging's node list keeps production's address of a node that was not cloned."""
    edit(patch, NodeList, "register", "self._addresses.is_relocated", "False")


@mutant(STAGING)
def last_node_to_move_counts_as_relocated(patch: pytest.MonkeyPatch) -> None:
    """After its peers have moved one by one, a node that moves cannot find them."""
    edit(patch, PeerAddresses, "update", "node.name not in self._unedited", "True")


@mutant(CLONES)
def second_process_is_accepted(patch: pytest.MonkeyPatch) -> None:
    """A clone replaces a running node."""
    edit(patch, CloneCheck, "accepts", "not self._may_replace(peer, frame)", "False")


@mutant(CLONES)
def clone_outwaits_its_original(patch: pytest.MonkeyPatch) -> None:
    """A clone takes over when its original restarts."""
    edit(patch, CloneCheck, "_may_replace", "process.is_clone = True", "pass")


@mutant(CLONES)
def unreached_clone_keeps_out_its_original(patch: pytest.MonkeyPatch) -> None:
    """A clone with unchanged settings wins by connecting first."""
    edit(patch, CloneCheck, "_may_replace", "not peer.is_reached or", "False or")


@mutant(CLONES)
def listed_address_has_no_precedence(patch: pytest.MonkeyPatch) -> None:
    """A clone at another address wins by connecting first."""
    edit(patch, CloneCheck, "_may_replace", "== peer.listed", "is None")


@mutant(CLONES)
def new_address_condemns_data(patch: pytest.MonkeyPatch) -> None:
    """A write count from an unknown address has a node rebuilt."""
    edit(patch, CloneCheck, "accepts", "if not is_expected and", "if False and")


@mutant(CLONES)
def write_count_of_clone_is_recorded(patch: pytest.MonkeyPatch) -> None:
    """A clone that is ahead makes its original look outdated."""
    edit(
        patch, WriteCounts, "accepts", "not peer.is_expected or frame.is_reached is False", "False"
    )


@mutant(CLONES)
def heartbeat_of_clone_condemns_data(patch: pytest.MonkeyPatch) -> None:
    """The commit index of staging's leader stops a node."""
    edit(patch, ForkCheck, "accepts", "peer.is_expected", "True")
