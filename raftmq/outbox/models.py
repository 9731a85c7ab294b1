"""The outbox table in a Django project."""

from kombu_transport.outbox.models import OutboxMessage

__all__ = ["OutboxMessage"]
