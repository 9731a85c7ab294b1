"""Executes the effects of applied log entries, such as responses to clients.

A response goes to the node that hosts the session, either locally or in the next frame to that
peer. A shard can also send commands to another shard, using the negative session ID -(shard + 1).
The response then goes to the leader of the sending shard.
"""

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.notices import SessionNotifier
from broker.core.sessions.operations import Operations
from broker.core.sessions.service import Services
from broker.core.sessions.sessions import LocalSessions
from broker.core.shard.applied_entry import AppliedEntry
from broker.wire import effects as fx
from broker.wire.peers import ConfirmRecord, MisroutedRecord, RefuseRecord, ReplyRecord
from broker.wire.plans import place_of


class EffectExecutor:
    """Executes effects for this node's memory shard and for the shards that it leads."""

    def __init__(
        self,
        cluster: Cluster,
        sessions: LocalSessions,
        operations: Operations,
        relay: SessionNotifier,
        services: Services,
    ) -> None:
        # Copy these attributes to avoid an extra attribute lookup for every message.
        self._node, self._peers = cluster.node, cluster.peers
        self._registry, self._cluster = cluster.registry, cluster
        self._sessions, self._operations = sessions, operations
        self._peer_of, self._services = relay.peer_of, services

    def execute(self, entry: AppliedEntry) -> None:
        """Send an entry's responses to clients and pass its other effects to the services."""
        shard, index, services = entry.shard, entry.index, self._services
        carry_out, after_log = services.execute_effect, services.after_log
        for effect in entry.effects:
            if type(effect) is fx.Confirm:
                self._confirm(shard, index, effect.session, effect.seq)
            elif type(effect) is fx.Reply:
                self._respond(ReplyRecord(shard, index, effect.session, effect.seq, effect.value))
            elif (act := carry_out.get(type(effect))) is not None:
                act(entry, effect)
            else:
                self._answer(shard, index, effect)
        for command in entry.commands:
            for handler in after_log.get(type(command), ()):
                handler(entry, command)

    def _answer(self, shard: int, index: int, effect: fx.Effect) -> None:
        match effect:
            case fx.Refuse(session=session, seq=seq, code=code, text=text):
                self._respond(RefuseRecord(shard, index, session, seq, code, text))
            case fx.Misrouted(session=session, seq=seq) if session < 0:
                self._answer_shard(shard, session, seq, misrouted=True)
            case fx.Misrouted(session=session, seq=seq):
                peer = self._peer_of(session)
                if peer is None:
                    self._operations.on_misrouted(session, seq, place_of(shard, self._node))
                else:
                    peer.records.append(MisroutedRecord(shard, session, seq))
            case _:
                pass  # a topology effect, which every node has already handled

    def _confirm(self, shard: int, index: int, session: int, seq: int) -> None:
        record = self._registry.get(session)
        if record is None:
            if session < 0:
                self._answer_shard(shard, session, seq, misrouted=False)
            return
        if record.node != self._node:
            peer = self._peers.get(record.node)
            if peer is not None:
                peer.confirm(shard, index, session, seq)
            return
        local = self._sessions.by_session.get(session)
        if local is not None:
            if local.missing or local.sagas:
                place = place_of(shard, self._node)
                self._operations.on_response(local, place, ConfirmRecord(shard, index, []), seq)
            elif seq <= local.highest_seq:
                local.confirm((seq,))

    def _respond(self, result: ReplyRecord | RefuseRecord) -> None:
        session = result.session
        peer = self._peer_of(session)
        if peer is not None:
            peer.records.append(result)
        elif (local := self._sessions.by_session.get(session)) is not None:
            place = place_of(result.shard, self._node)
            self._operations.on_response(local, place, result, result.seq)

    def _answer_shard(self, shard: int, session: int, seq: int, *, misrouted: bool) -> None:
        """Send a response to the leader of the shard that sent the command."""
        cluster, source = self._cluster, -session - 1
        leader = cluster.leader_of(source)
        if leader != self._node:
            peer = self._peers.get(leader)
            if peer is not None:
                peer.answer_transfer(source, shard, seq, misrouted=misrouted)
            return
        services = self._services
        for handler in services.misrouted if misrouted else services.transferred:
            handler(source, place_of(shard, self._node), [seq])
