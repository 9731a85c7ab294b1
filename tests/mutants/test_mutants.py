"""Checks that every mutant applies and that the harness works. `make mutants` runs them all."""

import sys
from types import FunctionType, ModuleType

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.edit import EditFailed, edit
from tests.mutants.judges import GROUP
from tests.mutants.mutant import Mutant, hunt
from tests.raftlog import network
from tests.raftlog.network import Network

CHEAP = [
    "vote_before_fsync",
    "votes_for_shorter_logs",
    "pre_vote_bumps_the_term",
    "check_quorum_stops_only_heartbeats",
    "append_reply_before_fsync",
    "read_without_round",
    "snapshot_without_membership",
    "learner_counted_in_the_quorum",
]


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_applies_to_current_source(name: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        MUTANTS[name].apply(patch)
        for owner, attribute, original in patch._setattr:
            if isinstance(owner, ModuleType) and isinstance(original, FunctionType):
                assert not _users(original), f"some modules still use the unpatched {attribute}"


def _users(function: FunctionType) -> list[str]:
    """Return the product modules that import this function by name."""
    return [
        name
        for name, module in list(sys.modules.items())
        if name.startswith(("broker.", "raftlog.", "kombu_transport."))
        and name != function.__module__
        and any(each is function for each in list(vars(module).values()))
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", CHEAP)
def test_simulation_detects_mutant(name: str) -> None:
    sentence = hunt(MUTANTS[name], seeds=100)
    assert sentence.checker, f"mutant survived: {MUTANTS[name].text}"


def test_harmless_mutant_survives() -> None:
    harmless = Mutant("harmless", "", "", lambda patch: None, GROUP, 1, 3)
    assert not hunt(harmless).checker


def test_edit_requires_exactly_one_match() -> None:
    before = Network.step
    with pytest.MonkeyPatch.context() as patch:
        edit(patch, Network, "tick", "host.node.tick()", "pass")
        assert Network.step is before
        with pytest.raises(EditFailed):
            edit(patch, Network, "tick", "host.node.tick()", "pass")  # already replaced
        with pytest.raises(EditFailed):
            edit(patch, network, "run", "network", "pass")  # several matches
