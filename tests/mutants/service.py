"""Mutants of the broker layer: which node responds to clients, with what, and when."""

import pytest

from broker.client.queues.consuming import ConsumerManager
from broker.core.metadata import sessions
from broker.core.sessions.effects import EffectExecutor
from broker.core.sessions.operations import Operations
from broker.core.sessions.responses import ShardResponses
from broker.core.shard.shard import Shard
from broker.server.iteration import IterationRunner
from raftlog.messages import encode_message
from raftlog.ready import Role
from raftlog.write import GroupWrite
from tests.mutants.edit import edit
from tests.mutants.judges import CLUSTER, EARLY_RESPONSES, FANOUT
from tests.mutants.mutant import mutant


@mutant(CLUSTER)
def promises_before_the_write(patch: pytest.MonkeyPatch) -> None:
    """A node sends its votes and acknowledgements before writing them to disk."""
    begin = IterationRunner.begin

    def hasty(self: IterationRunner, *times: int) -> list[GroupWrite]:
        writes = begin(self, *times)
        for shard, ready in self._readies:
            for message in ready.messages_after:
                self._queue_message(shard.number, message.target, encode_message(message))
            ready.messages_after.clear()
        return writes

    patch.setattr(IterationRunner, "begin", hasty)


@mutant(CLUSTER)
def confirm_before_commit(patch: pytest.MonkeyPatch) -> None:
    """A publish is confirmed when it is proposed (as in Basho, Mongo and many others)."""
    counted = "uses[place] = uses.get(place, 0) + 1"
    edit(patch, Operations, "_send", counted, f"{counted}; local.confirms.append(seq)")


@mutant(CLUSTER)
def effects_of_followers(patch: pytest.MonkeyPatch) -> None:
    """Followers also execute effects, so each message is delivered once per node."""
    edit(patch, IterationRunner, "_apply", "applied.in_service", "applied.effects")


@mutant(CLUSTER)
def effects_of_earlier_leaders(patch: pytest.MonkeyPatch) -> None:
    """A new leader repeats the effects of entries that an earlier leader already handled."""
    leads = property(lambda self: self.raft.role is Role.LEADER)
    patch.setattr(Shard, "in_service", leads)


@mutant(CLUSTER)
def deliveries_before_those_that_were_lost(patch: pytest.MonkeyPatch) -> None:
    """After a failover or reconnection, new deliveries overtake those lost in transit."""
    edit(patch, ConsumerManager, "_on_delivery", "if view.gap:", "if False:")


@mutant(EARLY_RESPONSES)
def answers_to_what_was_asked_elsewhere(patch: pytest.MonkeyPatch) -> None:
    """One shard's response to a publish through the previous node counts for all shards."""
    edit(patch, Operations, "on_response", "seq > local.highest_seq", "False")
    edit(patch, EffectExecutor, "_confirm", "seq <= local.highest_seq", "True")
    edit(patch, ShardResponses, "_confirm_session", "max(seqs) > local.highest_seq", "False")


@mutant(FANOUT)
def links_given_up_take_sessions_back(patch: pytest.MonkeyPatch) -> None:
    """A delayed `Hello` moves a session away from the client's current connection."""
    patch.setattr(sessions, "_is_late", lambda record, command: False)
