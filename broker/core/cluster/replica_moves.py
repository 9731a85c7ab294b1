"""Plans the safe sequence of steps that moves a group's replicas to their target nodes."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from raftlog.membership import Change, MembershipStep, StepKind, is_joint, members
from raftlog.messages import Membership


class Target(NamedTuple):
    """The Raft IDs of the nodes that should hold a group's replicas."""

    voters: tuple[int, ...]  #: the first one is the preferred leader
    learners: tuple[int, ...] = ()


class HandOver(NamedTuple):
    """A step that transfers leadership to the given voter."""

    to: int


class NothingToDo(NamedTuple):
    """A step that waits because no progress is possible yet."""

    why: str
    for_nodes: tuple[int, ...] = ()  #: the nodes that must make progress first


Move = Change | HandOver | NothingToDo | None
"""The next step, or None if the group already matches its target."""


def majority(count: int) -> int:
    """Return the size of a majority of `count` voters."""
    return count // 2 + 1


def next_move(
    membership: Membership,
    target: Target,
    *,
    leader: int,
    level: Collection[int],
    live: Collection[int],
) -> Move:
    """Return the next step for a group's leader to take.

    `level` contains the members that have nearly caught up with the log. `live` contains the
    reachable members, including the leader.
    """
    if is_joint(membership):
        return NothingToDo("waiting for a membership change to complete")
    wanted = {*target.voters, *target.learners}
    there = members(membership)
    for node in membership.learners:
        if node not in wanted:
            return Change((MembershipStep(StepKind.REMOVE, node),))
    for node in sorted(wanted - set(there)):
        return Change((MembershipStep(StepKind.ADD_LEARNER, node),))
    voters = set(membership.voters)
    coming = sorted(set(target.voters) - voters)
    going = sorted(voters - set(target.voters))
    if not coming and not going:
        return None
    late = tuple(node for node in coming if node not in level)
    if late:
        coming = [node for node in coming if node not in late and node in live]
        if not coming or any(node in live for node in late):
            return NothingToDo("a new replica is catching up", late)
        # A newcomer that is down must not hold up the others. They replace no running voter.
        going = [node for node in going if node not in live][: len(coming)]
    if leader in going:
        heir = _successor(target.voters, voters, level, live)
        if heir is not None:
            return HandOver(heir)
        if not coming:
            return NothingToDo("no other voter has caught up with the log")
        going = []  # add the new voters first, so that one of them can take over
    after = (voters - set(going)) | set(coming)
    if len(after.intersection(live)) < majority(len(after)):
        silent = tuple(sorted(after.difference(live)))
        return NothingToDo("too few of the future voters are running", silent)
    steps = [MembershipStep(StepKind.ADD_VOTER, node) for node in coming]
    steps += [MembershipStep(StepKind.REMOVE, node) for node in going]
    return Change(tuple(steps))


def _successor(
    wanted: Sequence[int], voters: set[int], level: Collection[int], live: Collection[int]
) -> int | None:
    """Return a reachable, caught-up voter to replace a leader that is being removed."""
    return next((n for n in wanted if n in voters and n in level and n in live), None)
