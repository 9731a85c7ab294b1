"""The transactional outbox. This package is also its Django app."""

from kombu_transport.outbox import outbox, outbox_table

__all__ = ["outbox", "outbox_table"]
