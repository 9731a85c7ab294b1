"""The session registry in shard 0, which records each session and the node that serves it."""

from collections.abc import Iterable, Iterator, KeysView
from hmac import compare_digest

import msgspec

from broker.core.shard.contract import Context
from broker.errors import Code
from broker.wire import commands as c
from broker.wire import effects as fx
from broker.wire.base import convert_struct


class SessionRecord(msgspec.Struct, frozen=True, array_like=True):
    """A session, its client, and the node that the client is connected to."""

    id: int
    token: bytes
    vhost: str
    user: str
    node: str
    boot: int
    link: int  #: 0 once its node has seen the client close that connection
    epoch: int
    grace_ms: int
    client: dict[str, str]
    opened_ms: int  #: timestamp of the log entry that opened the session
    resumed: bool = False  #: the client has reconnected since the session was opened
    turn: int = 0  #: sequence number of the client's connection to this node


class Registry:
    """The cluster's sessions, stored in shard 0."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._records: dict[int, SessionRecord] = {}
        self._by_token: dict[bytes, int] = {}
        self._by_node: dict[str, dict[int, None]] = {}
        self._by_user: dict[str, int] = {}  #: number of sessions per user

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[SessionRecord]:
        """Yield all sessions, oldest first."""
        return iter(self._records.values())

    def __contains__(self, session: int) -> bool:
        return session in self._records

    def get(self, session: int) -> SessionRecord | None:
        return self._records.get(session)

    def nodes(self) -> Iterable[str]:
        """Return the nodes that serve or have served sessions."""
        return self._by_node.keys()

    def at(self, node: str) -> KeysView[int]:
        """Return the IDs of the sessions that a node serves."""
        return self._by_node.get(node, {}).keys()

    def count_of(self, user: str) -> int:
        """Return the number of sessions that a user has."""
        return self._by_user.get(user, 0)

    def open(self, command: c.SessionOpen) -> fx.SessionMoved | fx.SessionRefused:
        """Open a session, or return the one that this client has already opened.

        If a node fails before it completes the handshake, the client repeats the request on another
        node, and its token identifies the session. Once the session has been resumed, a further
        open request is stale and is rejected.
        """
        record = self._records.get(self._by_token.get(command.token, 0))
        if record is not None:
            known = (record.node, record.boot, record.link)
            if known == (command.node, command.boot, command.link):
                return _moved(record)
            if record.resumed or _is_late(record, command):
                return _refused(command, 0, Code.SESSION_EXPIRED, "the session has moved on")
            return _moved(self._move(record, command))
        if len(self._records) >= self._context.limits.sessions_max:
            limit = self._context.limits.sessions_max
            text = f"the cluster has reached its limit of {limit} sessions (sessions_max)"
            return _refused(command, 0, Code.RESOURCE_EXHAUSTED, text)
        id, now_ms = self._context.id, self._context.now_ms
        record = convert_struct(SessionRecord, command, id=id, epoch=1, opened_ms=now_ms)
        self._store(record)
        return _moved(record)

    def resume(self, command: c.SessionResume) -> fx.SessionMoved | fx.SessionRefused:
        """Move a session to the node that its client has reconnected to."""
        record = self._records.get(command.session)
        if record is None or not compare_digest(record.token, command.token):
            text = "the session has ended or does not exist, or its token does not match"
            return _refused(command, command.session, Code.SESSION_EXPIRED, text)
        if _is_late(record, command):
            text = "the client has gone to another node since it asked this one"
            return _refused(command, command.session, Code.COMMAND_INVALID, text)
        # A duplicate resume increments the epoch again, which voids an expiry proposed in between.
        return _moved(self._move(record, command))

    def _move(
        self, record: SessionRecord, command: c.SessionOpen | c.SessionResume
    ) -> SessionRecord:
        """Move a session to the command's node with a new epoch, and return the updated record."""
        record = msgspec.structs.replace(
            record,
            node=command.node,
            boot=command.boot,
            link=command.link,
            epoch=record.epoch + 1,
            resumed=isinstance(command, c.SessionResume),
            turn=command.turn,
        )
        self._store(record)
        return record

    def disconnect(self, command: c.SessionDisconnect) -> None:
        record = self._records.get(command.session)
        if record is not None and record.epoch == command.epoch:
            self._store(msgspec.structs.replace(record, link=0))

    def close(self, session: int, epoch: int) -> bool:
        """Close a session if it is at `epoch` (0 matches any). Return whether it was closed."""
        record = self._records.get(session)
        if record is None or epoch not in (0, record.epoch):
            return False
        del self._records[session], self._by_token[record.token]
        del self._by_node[record.node][session]
        self._by_user[record.user] -= 1
        if not self._by_user[record.user]:
            del self._by_user[record.user]
        return True

    def state(self) -> list[SessionRecord]:
        return list(self._records.values())

    def load(self, records: list[SessionRecord]) -> None:
        """Restore the sessions from a checkpoint."""
        self._records.clear()
        self._by_token.clear()
        self._by_node.clear()
        self._by_user.clear()
        for record in records:
            self._store(record)

    def _store(self, record: SessionRecord) -> None:
        if (old := self._records.get(record.id)) is not None:
            del self._by_node[old.node][old.id]
        else:
            self._by_user[record.user] = self.count_of(record.user) + 1
        self._by_node.setdefault(record.node, {})[record.id] = None
        self._records[record.id] = record
        self._by_token[record.token] = record.id


def _is_late(record: SessionRecord, command: c.SessionOpen | c.SessionResume) -> bool:
    """Return whether the command came from a connection that the client has since abandoned.

    The session must not move back to that connection.
    """
    return 0 < command.turn < record.turn


def _moved(record: SessionRecord) -> fx.SessionMoved:
    return fx.SessionMoved(
        record.id, record.node, record.boot, record.link, record.epoch, record.token
    )


def _refused(
    command: c.SessionOpen | c.SessionResume, session: int, code: Code, text: str
) -> fx.SessionRefused:
    return fx.SessionRefused(session, command.node, command.boot, command.link, code, text)
