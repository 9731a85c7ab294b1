"""Former import path of `broker.client.MessageView`, kept for compatibility."""

from broker.wire.queues import MessageView

__all__ = ["MessageView"]
