"""Bugs of the broker around the machines: what is told to clients, when, and by whom."""

from __future__ import annotations

import pytest

from broker.client.queues.consuming import Consuming
from broker.metadata import sessions
from broker.server.turns import Turns
from broker.sessions.answers import ShardAnswers
from broker.sessions.effects import Effects
from broker.sessions.operations import Operations
from broker.shard.shard import Shard
from raftlog.messages import encode_message
from raftlog.ready import Role
from raftlog.write import GroupWrite
from tests.mutants.edit import edit
from tests.mutants.judges import CLUSTER, FANOUT
from tests.mutants.mutant import mutant


@mutant(CLUSTER)
def promises_before_the_write(patch: pytest.MonkeyPatch) -> None:
    """A node sends its votes and acknowledgements, then writes, and dies in between."""
    begin = Turns.begin

    def hasty(self: Turns, unix_ms: int) -> list[GroupWrite]:
        writes = begin(self, unix_ms)
        for shard, ready in self._readies:
            for message in ready.messages_after:
                self._post(shard.number, message.target, encode_message(message))
            ready.messages_after.clear()
        return writes

    patch.setattr(Turns, "begin", hasty)


@mutant(CLUSTER)
def confirm_before_commit(patch: pytest.MonkeyPatch) -> None:
    """A publish is confirmed when it is proposed (Basho, Mongo and many others)."""
    counted = "uses[place] = uses.get(place, 0) + 1"
    edit(patch, Operations, "_send", counted, f"{counted}; local.confirms.append(seq)")


@mutant(CLUSTER)
def effects_of_followers(patch: pytest.MonkeyPatch) -> None:
    """Followers carry out effects too: everything is delivered as often as there are nodes."""
    edit(patch, Turns, "_apply", "applied.in_service", "applied.effects")


@mutant(CLUSTER)
def effects_of_earlier_leaders(patch: pytest.MonkeyPatch) -> None:
    """A new leader carries out the effects of entries that an earlier one has answered for."""
    leads = property(lambda self: self.raft.role is Role.LEADER)
    patch.setattr(Shard, "in_service", leads)


@mutant(CLUSTER)
def deliveries_before_those_that_were_lost(patch: pytest.MonkeyPatch) -> None:
    """A client hands over what a new leader or node sends, and then what was lost on the way."""
    edit(patch, Consuming, "_delivered", "if view.gap:", "if False:")


@mutant(FANOUT)
def answers_to_what_was_asked_elsewhere(patch: pytest.MonkeyPatch) -> None:
    """One shard's answer to a publish of the last node counts as that of all of them."""
    edit(patch, Operations, "answered", "seq > local.asked", "False")
    edit(patch, Effects, "_confirm", "seq <= local.asked", "True")
    edit(patch, ShardAnswers, "_done", "max(seqs) > local.asked", "False")


@mutant(FANOUT)
def links_given_up_take_sessions_back(patch: pytest.MonkeyPatch) -> None:
    """A client's Hello that comes late moves its session away from where the client is by now."""
    patch.setattr(sessions, "_is_late", lambda record, command: False)
