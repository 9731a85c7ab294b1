"""The module under which stored pickles may name `ChordBlocked`."""

from kombu_transport.worker.outcome.unsent_steps import ChordBlocked  # noqa: F401
