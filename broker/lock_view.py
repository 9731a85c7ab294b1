"""Former import path of `broker.client.LockView`, kept for compatibility."""

from broker.wire.locks import LockView

__all__ = ["LockView"]
