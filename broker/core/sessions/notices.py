"""Delivers notifications to sessions on this node or on a peer."""

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.core.sessions.sessions import LocalSessions
from broker.protocol import AnyAnswer, encode_answer


class SessionNotifier:
    """Sends unsolicited notifications to sessions on any node."""

    def __init__(self, cluster: Cluster, sessions: LocalSessions) -> None:
        self._registry, self._peers, self._sessions = cluster.registry, cluster.peers, sessions

    def peer_of(self, session: int) -> RemoteNode | None:
        """Return the peer that hosts a session, or None if it is local or unknown."""
        record = self._registry.get(session)
        return self._peers.get(record.node) if record is not None else None

    def link_of(self, session: int) -> bytes | str:
        """Return the identity of a session's connection, or the name of the peer hosting it."""
        if (peer := self.peer_of(session)) is not None:
            return peer.node
        local = self._sessions.by_session.get(session)
        return b"" if local is None or local.link is None else local.link.identity

    def notify(self, session: int, answer: AnyAnswer) -> None:
        """Queue a notification for a session's next outgoing frame."""
        record = self._registry.get(session)
        peer = self._peers.get(record.node) if record is not None else None
        if record is not None and peer is not None:
            peer.relay(session, record.epoch, encode_answer(answer))
        elif (
            local := self._sessions.by_session.get(session)
        ) is not None and local.link is not None:
            local.respond_encoded((encode_answer(answer),))
