"""Tests for the order and termination of the steps that move a group to new nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.cluster.replica_moves import (
    HandOver,
    Move,
    NothingToDo,
    Target,
    majority,
    next_move,
)
from raftlog.membership import Change, MembershipStep, StepKind, is_joint, members, next_membership
from raftlog.messages import Membership

THREE = Membership(voters=(1, 2, 3))
ALL = frozenset(range(1, 10))


def move(
    membership: Membership,
    *voters: int,
    learners: tuple[int, ...] = (),
    leader: int = 1,
    level: frozenset[int] = ALL,
    live: frozenset[int] = ALL,
) -> Move:
    return next_move(membership, Target(voters, learners), leader=leader, level=level, live=live)


def change(*steps: tuple[StepKind, int]) -> Change:
    return Change(tuple(MembershipStep(kind, node) for kind, node in steps))


def test_no_move_when_membership_matches_target() -> None:
    assert move(THREE, 3, 1, 2) is None


def test_missing_nodes_are_added_as_learners_one_at_a_time() -> None:
    assert move(THREE, 1, 2, 3, 5, 4) == change((StepKind.ADD_LEARNER, 4))
    with_one = Membership(voters=(1, 2, 3), learners=(4,))
    assert move(with_one, 1, 2, 3, 5, 4) == change((StepKind.ADD_LEARNER, 5))


def test_move_waits_for_new_replica_to_catch_up() -> None:
    learning = Membership(voters=(1, 2, 3), learners=(4,))
    assert move(learning, 1, 2, 4, level=ALL - {4}) == NothingToDo(
        "a new replica is catching up", (4,)
    )


def test_newcomer_that_is_down_does_not_block_the_others() -> None:
    learning, level = Membership(voters=(1, 2, 3), learners=(4, 5)), ALL - {5}
    add = (StepKind.ADD_VOTER, 4)
    assert isinstance(move(learning, 1, 4, 5, level=level), NothingToDo)
    assert move(learning, 1, 4, 5, level=level, live=level) == change(add)
    swap = change(add, (StepKind.REMOVE, 3))
    assert move(learning, 1, 4, 5, level=level, live=level - {3}) == swap


def test_voter_replacement_is_one_joint_change() -> None:
    learning = Membership(voters=(1, 2, 3), learners=(4,))
    assert move(learning, 1, 2, 4) == change((StepKind.ADD_VOTER, 4), (StepKind.REMOVE, 3))


def test_no_move_during_joint_consensus() -> None:
    assert isinstance(move(Membership((1, 2, 4), (1, 2, 3), auto_leave=True), 1, 2), NothingToDo)


def test_departing_leader_first_hands_over_to_preferred_voter() -> None:
    assert move(THREE, 3, 2) == HandOver(3)
    assert move(THREE, 3, 2, level=ALL - {3}) == HandOver(2)
    assert move(THREE, 3, 2, live=ALL - {3}) == HandOver(2)
    assert isinstance(move(THREE, 3, 2, level=frozenset({1})), NothingToDo)


def test_sole_voter_promotes_successor_before_leaving() -> None:
    alone = Membership(voters=(1,), learners=(2,))
    assert move(alone, 2) == change((StepKind.ADD_VOTER, 2))


def test_learner_not_in_target_is_removed() -> None:
    assert move(Membership((1, 2, 3), learners=(4,)), 1, 2, 3) == change((StepKind.REMOVE, 4))


def test_learner_in_target_is_kept() -> None:
    assert move(Membership((1, 2, 3), learners=(4,)), 1, 2, 3, learners=(4,)) is None


def test_change_requires_live_majority_of_future_voters() -> None:
    assert move(THREE, 1, 2, live=frozenset({1, 3})) == NothingToDo(
        "too few of the future voters are running", (2,)
    )
    assert move(THREE, 1, 2, live=frozenset({1, 2})) == change((StepKind.REMOVE, 3))


NODES = st.sets(st.integers(1, 7), min_size=1, max_size=5).map(sorted).map(tuple)


@pytest.mark.slow
@given(before=NODES, after=NODES, learners=st.sets(st.integers(1, 7), max_size=2), data=st.data())
def test_moves_reach_target_and_always_keep_live_majority(
    before: tuple[int, ...], after: tuple[int, ...], learners: set[int], data: st.DataObject
) -> None:
    """The steps are valid and terminate, whichever node leads and whichever node is down."""
    target = Target(after, tuple(sorted(learners - set(after))))
    membership, leader = Membership(voters=before), before[0]
    for _ in range(40):
        if is_joint(membership):
            membership = next_membership(membership, Change())
            continue
        live = ALL - data.draw(st.sets(st.integers(1, 7), max_size=1)) | {leader}
        step = next_move(membership, target, leader=leader, level=ALL, live=live)
        match step:
            case None:
                assert set(membership.voters) == set(target.voters)
                assert set(membership.learners) == set(target.learners)
                return
            case HandOver(to=to):
                assert to in membership.voters
                assert to in after
                leader = to
            case Change():
                membership = next_membership(membership, step)
                voters = set(membership.voters)
                if any(each.kind is not StepKind.ADD_LEARNER for each in step.steps):
                    removed_learner = set(members(membership)) and voters == set(before)
                    heard = len(voters & live) >= majority(len(voters))
                    assert heard or removed_learner
                assert leader in members(membership), "a leader never removes itself"
            case NothingToDo():
                pass
    raise AssertionError(f"{before} never became {target}: {membership}")
