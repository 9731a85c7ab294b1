"""Handles the entries of shard 0, which every node applies, whichever node leads the shard."""

from __future__ import annotations

from broker.cluster.limits import LimitUpdates
from broker.sessions.expiry import Expiry
from broker.sessions.handshake import Handshakes
from broker.sessions.service import Services
from broker.shard.applied_entry import AppliedEntry
from broker.wire import effects as fx
from broker.wire.commands import SetLimits


class MetadataChanges:
    """Tells the parts that keep sessions, and the services, about each entry of shard 0."""

    def __init__(
        self, handshakes: Handshakes, expiry: Expiry, limits: LimitUpdates, services: Services
    ) -> None:
        self._handshakes, self._expiry = handshakes, expiry
        self._limits, self._services = limits, services

    def learn(self, applied: AppliedEntry) -> None:
        """Handle one entry of shard 0."""
        for effect in applied.effects:
            match effect:
                case fx.SessionMoved(session=session, epoch=epoch):
                    self._expiry.forget(session, is_new=epoch == 1)
                    self._handshakes.moved(effect)
                case fx.SessionRefused():
                    self._handshakes.refused(effect)
                case fx.AccessChanged():
                    self._handshakes.access_changed()
        if any(isinstance(command, SetLimits) for command in applied.commands):
            self._limits.run()
        for changed in self._services.metadata_changed:
            changed(applied)
        # Handle the end of a session after the end of its exclusive queues. So messages that the
        # session held in those queues are dropped, and do not become dead letters.
        for effect in applied.effects:
            if isinstance(effect, fx.SessionGone):
                self._handshakes.gone(effect.session, effect.reason)
                self._expiry.ended(effect.session, effect.reason)

    def restored(self) -> None:
        """Compare everything with shard 0, because a checkpoint has replaced its entries."""
        self._expiry.forget_all()
        self._handshakes.look_again()
        self._handshakes.access_changed()
        self._expiry.end_all()
        self._limits.run()
        for restored in self._services.metadata_restored:
            restored()
