"""Reacts to the metadata shard's entries, which are applied on every node."""

from broker.core.cluster.limits import LimitPropagator
from broker.core.sessions.expiry import SessionExpiry
from broker.core.sessions.first_admin import FirstAdmin
from broker.core.sessions.handshake import Handshakes
from broker.core.sessions.service import Services
from broker.core.shard.applied_entry import AppliedEntry
from broker.wire import effects as fx
from broker.wire.commands import FeaturesReach, SetLimits


class MetadataChanges:
    """Dispatches the metadata shard's entries to the session components and the services."""

    def __init__(
        self,
        handshakes: Handshakes,
        expiry: SessionExpiry,
        limits: LimitPropagator,
        services: Services,
        first_admin: FirstAdmin,
    ) -> None:
        self._handshakes, self._expiry = handshakes, expiry
        self._limits, self._services = limits, services
        self._first_admin = first_admin

    def on_entry_applied(self, applied: AppliedEntry) -> None:
        """Handle an applied entry of the metadata shard."""
        for effect in applied.effects:
            match effect:
                case fx.SessionMoved(session=session, epoch=epoch):
                    self._expiry.cancel_grace_period(session, is_new=epoch == 1)
                    self._handshakes.on_session_moved(effect)
                case fx.SessionRefused():
                    self._handshakes.on_session_refused(effect)
                case fx.AccessChanged():
                    self._handshakes.access_changed()
                    self._first_admin.access_changed()
        if any(isinstance(command, (SetLimits, FeaturesReach)) for command in applied.commands):
            self._limits.run()
        for changed in self._services.metadata_changed:
            changed(applied)
        # End a session only after its exclusive queues have been deleted, so that its in-flight
        # messages from those queues are dropped rather than dead-lettered.
        for effect in applied.effects:
            if isinstance(effect, fx.SessionGone):
                self._handshakes.on_session_ended(effect.session, effect.reason)
                self._expiry.on_session_ended(effect.session, effect.reason)

    def on_snapshot_restored(self) -> None:
        """Reconcile all local state after the metadata shard was restored from a snapshot."""
        self._expiry.reset_orphans()
        self._handshakes.reconcile_sessions()
        self._handshakes.access_changed()
        self._first_admin.access_changed()
        self._expiry.remove_closed_sessions()
        self._limits.run()
        for restored in self._services.metadata_restored:
            restored()
