"""Mutants of message transfers between shards."""

import pytest

from broker.core.cluster.clock import TickProposer
from broker.core.sessions.effects import EffectExecutor
from broker.services.queues.transfers import TransferSender
from tests.mutants.edit import edit
from tests.mutants.judges import TRANSFERS
from tests.mutants.mutant import mutant


@mutant(TRANSFERS)
def transfer_numbered_by_term(patch: pytest.MonkeyPatch) -> None:
    """Each leader numbers transfers differently, so a failover duplicates them."""
    own = "transfer.number + 1000 * shard.raft.term"
    edit(patch, TransferSender, "_route", "transfer.number", own)


@mutant(TRANSFERS)
def transfer_gone_when_sent(patch: pytest.MonkeyPatch) -> None:
    """A transfer counts as complete as soon as it is sent."""
    begun = "progress.under_way[number] = outgoing"
    edit(patch, TransferSender, "_start", begun, f"{begun}; progress.done.append(number)")


@mutant(TRANSFERS)
def transfer_floor_too_high(patch: pytest.MonkeyPatch) -> None:
    """The transfer floor is too high, so target shards forget transfers that are resent."""
    edit(
        patch,
        TransferSender,
        "_route",
        "shard.machine[QueueMachine].view.transfer_floor",
        "transfer.number",
    )


@mutant(TRANSFERS)
def transfers_of_earlier_leaders_left(patch: pytest.MonkeyPatch) -> None:
    """A new leader does not resume the transfers that earlier leaders started."""
    patch.setattr(TransferSender, "enter_service", lambda self, shard: None)


@mutant(TRANSFERS)
def transfer_to_a_deleted_queue_done(patch: pytest.MonkeyPatch) -> None:
    """A transfer to a deleted queue counts as delivered."""
    told = "self._answer_shard(shard, session, seq, misrouted=True)"
    edit(patch, EffectExecutor, "_answer", told, told.replace("True", "False"))


@mutant(TRANSFERS)
def parked_by_an_old_topology(patch: pytest.MonkeyPatch) -> None:
    """A message is parked based on the leader's stale topology, without a consistent read."""
    waits = "self._reads.wait(partial(self._reroute, shard.number, progress, number))"
    hasty = "self._reroute(shard.number, progress, number)"
    edit(patch, TransferSender, "_start", waits, hasty)


@mutant(TRANSFERS)
def time_of_a_lone_tick(patch: pytest.MonkeyPatch) -> None:
    """A leader proposes only one `Tick` per term."""
    edit(
        patch,
        TickProposer,
        "_is_tick_pending",
        "return shard.applied <= proposed.index",
        "return True",
    )
