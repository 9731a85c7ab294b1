"""The state machine for cluster metadata: exchanges, queues, policies, sessions, users and nodes.

Nodes:

           add              promote                remove
    (new) -----> JOINING ------------> MEMBER ---------------> LEAVING ---settled---> REMOVED
                    |     disk known   (founders start here)     ^
                    +-------------------- remove ----------------+

`version` counts membership changes, and `settled` is the version that all Raft groups have reached.
A new change must wait until the two are equal. Removals, repairs and replica counts are exempt,
because a change may be waiting for a node that has died. A name that gets a new disk also gets a
new incarnation, and with it a new Raft ID, so that no ID votes twice.

Sessions:

    open ------> epoch 1 --- resume on any node ---> epoch 2 --- ... --- close ---> (deleted)

Each resume increments the epoch, so an expiry that was proposed before the resume is ignored.

All metadata is stored in shard 0, which is replicated to every node. In other shards this machine
is empty.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from broker.core.metadata.backups import Backups
from broker.core.metadata.logouts import UserLogouts
from broker.core.metadata.mutes import Mutes
from broker.core.metadata.nodes import Members, MembersState
from broker.core.metadata.records import OwnersState, QueueRecord, TopologyState
from broker.core.metadata.sessions import Registry, SessionRecord
from broker.core.metadata.topology import Topology
from broker.core.metadata.users import Access, AccessState
from broker.core.metadata.webhooks import WebhookRecord, Webhooks
from broker.core.shard.contract import Answer, Apply, Context, Machine, MachineState, Refusal
from broker.core.shard.sessions import CachedResponse as Remembered
from broker.errors import Code
from broker.wire import commands as c
from broker.wire import effects as fx
from broker.wire.access import LoginEnd
from broker.wire.arguments import AppliedArguments
from broker.wire.backups import BackupFinish, BackupRecord, BackupsUnwatch
from broker.wire.base import Command
from broker.wire.mutes import Mute, MuteSet

type Declared = QueueRecord | AppliedArguments | Refusal | None

_topology = msgspec.msgpack.Decoder(TopologyState)
_owners = msgspec.msgpack.Decoder(list[OwnersState])
_registry = msgspec.msgpack.Decoder(list[SessionRecord])
_members = msgspec.msgpack.Decoder(MembersState)
_access = msgspec.msgpack.Decoder(AccessState)
_logouts = msgspec.msgpack.Decoder(list[UserLogouts])
_webhooks = msgspec.msgpack.Decoder(list[WebhookRecord])
_mutes = msgspec.msgpack.Decoder(list[Mute])
_backups = msgspec.msgpack.Decoder(list[BackupRecord])


class MetadataMachine(Machine):
    """The cluster's metadata, stored in shard 0.

    `topology`, `registry`, `members`, `access`, `webhooks`, `mutes` and `backups` are never
    replaced, so callers may keep references to them.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self.topology = Topology(context)
        self.registry = Registry(context)
        self.members = Members()
        self.access = access = Access(context)
        self.webhooks = Webhooks(context)
        self.mutes = Mutes(context)
        self.backups = Backups(context)
        topology = self.topology
        self._declarations: dict[type[Command], Callable[[str, Any], Declared]] = {
            c.ExchangeDeclare: topology.declare_exchange,
            c.ExchangeDelete: topology.delete_exchange,
            c.QueueDeclare: topology.declare_queue,
            c.Bind: topology.bind,
            c.ExchangeBind: topology.bind,
            c.Unbind: topology.unbind,
            c.ExchangeUnbind: topology.unbind,
            c.ArgumentsApply: topology.apply_arguments,
            c.PolicySet: topology.set_policy,
            c.PolicyDelete: topology.delete_policy,
            c.QueuePause: topology.pause_queue,
            c.TaskPause: topology.pause_task,
        }
        self._permissions: dict[type[Command], Callable[[Any], Refusal | None]] = {
            c.UserPut: access.put,
            c.UserDelete: access.delete,
            c.SecuritySet: access.set_security,
            c.AccessFound: access.initialize_admin,
            LoginEnd: access.end_login,
        }

    def commands(self) -> dict[type[Command], Apply]:
        if self._context.shard:
            return {}
        members = self.members
        return {
            c.SessionOpen: self._open_session,
            c.SessionResume: self._resume_session,
            c.SessionDisconnect: self._disconnect_session,
            c.SessionClose: self._close_session,
            c.SessionEnd: self._end_session,
            c.ClusterFound: members.initialize,
            c.NodeAdd: members.add,
            c.NodePromote: members.promote,
            c.NodeRemove: members.remove,
            c.NodeReplace: members.replace,
            c.NodeReturn: members.add_again,
            c.ReplicasSet: members.set_replicas,
            c.StandInsSet: members.set_stand_ins,
            c.NodeSeen: members.record_contact,
            c.ClusterSettle: members.settle,
            c.NodeDrain: members.drain,
            c.LeadersChoose: members.choose_leaders,
            c.ZonesSet: members.set_zones,
            c.CopiesSpread: members.spread_copies,
            c.QueueRemove: self._remove_queue,
            **dict.fromkeys(self._declarations, self._declare),
            **dict.fromkeys(self._permissions, self._apply_access_command),
            **self.webhooks.commands(),
            MuteSet: self.mutes.change,
            BackupFinish: self.backups.finish,
            BackupsUnwatch: self.backups.unwatch,
        }

    # --- sessions -------------------------------------------------------------------------

    def admits(self, session: int) -> bool:
        """Return whether this shard should accept commands from a session.

        Shard 0 checks that the session exists. Other shards always return True, because they learn
        of ended sessions through `SessionDown` commands.
        """
        return self._context.shard != 0 or session in self.registry

    def _open_session(self, command: c.SessionOpen) -> None:
        self._context.effects.append(self.registry.open(command))

    def _resume_session(self, command: c.SessionResume) -> None:
        self._context.effects.append(self.registry.resume(command))

    def _disconnect_session(self, command: c.SessionDisconnect) -> None:
        self.registry.disconnect(command)

    def _close_session(self, command: c.SessionClose) -> None:
        if not self.registry.close(command.session, command.epoch):
            return
        self._context.sessions.pop(command.session, None)
        owned = self.topology.owned_by(command.session)
        effects = self._context.effects
        for record in owned:
            self.topology.remove_queue(record.id, command.session)
            effects.append(fx.QueueGone(record.id, record.shard))
        effects.append(fx.SessionGone(command.session, command.reason))
        if owned:
            effects.append(fx.TopologyChanged())

    def _end_session(self, command: c.SessionEnd) -> Refusal | None:
        if command.target not in self.registry:
            return Refusal(Code.NOT_FOUND, f"there is no session {command.target}")
        self._close_session(c.SessionClose(command.target, 0, "an operator has ended it"))
        return None

    # --- users and topology ---------------------------------------------------------------

    def _apply_access_command(self, command: Command) -> Refusal | None:
        """Apply a command that changes users or turns security on or off."""
        changed = self.access.changed
        refusal = self._permissions[type(command)](command)
        if self.access.changed != changed:
            self._context.effects.append(fx.AccessChanged())
        return refusal

    def replay_response(self, command: Any, answer: Remembered) -> Remembered | None:
        """Return the remembered response to a repeated command, or None to execute it again.

        A `QueueDeclare` is executed again if its queue was removed before the client could use it.
        """
        if not (
            isinstance(command, c.QueueDeclare) and command.gone and isinstance(answer, fx.Reply)
        ):
            return answer
        is_it = isinstance(answer.value, tuple) and answer.value[0] == command.gone
        return None if is_it and self.topology.queue_by_id(command.gone) is None else answer

    def _remove_queue(self, command: c.QueueRemove) -> Refusal | None:
        done = self.topology.remove_queue(command.queue, command.session)
        if isinstance(done, QueueRecord):
            self._context.effects += (fx.QueueGone(done.id, done.shard), fx.TopologyChanged())
            return None
        return done

    def _declare(self, command: c.ClientCommand) -> Answer:
        """Apply a topology command in the virtual host of the command's session."""
        caller = self.registry.get(command.session)
        if caller is None:
            return None  # session 0 is the broker itself, which never declares anything
        version = self.topology.version
        done = self._declarations[type(command)](caller.vhost, command)
        if self.topology.version != version:
            self._context.effects.append(fx.TopologyChanged())
        return msgspec.structs.astuple(done) if isinstance(done, QueueRecord) else done

    # --- checkpoints ----------------------------------------------------------------------

    def save(self) -> dict[str, Any]:
        return {
            "topology": self.topology.state(),
            "argument_owners": self.topology.owners_state(),
            "registry": self.registry.state(),
            "members": self.members.state(),
            "access": self.access.state(),
            "logouts": self.access.logouts.state(),
            "webhooks": list(self.webhooks),
            "mutes": self.mutes.records,
            "backups": [] if self.backups.record == BackupRecord() else [self.backups.record],
        }

    def load(self, saved: MachineState) -> None:
        self.topology.load(_topology.decode(saved.topology), _owners.decode(saved.argument_owners))
        self.registry.load(_registry.decode(saved.registry))
        self.members.load(_members.decode(saved.members))
        self.access.load(_access.decode(saved.access))
        self.access.logouts.load(_logouts.decode(saved.logouts))
        self.webhooks.load(_webhooks.decode(saved.webhooks))
        self.mutes.records = _mutes.decode(saved.mutes)
        (self.backups.record,) = _backups.decode(saved.backups) or [BackupRecord()]
