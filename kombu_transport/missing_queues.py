"""The module under which stored pickles may name `QueueMissing`."""

from kombu_transport.publishing.missing_queues import QueueMissing  # noqa: F401
