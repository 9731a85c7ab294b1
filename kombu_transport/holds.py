"""The module under which stored pickles may name `Hold`."""

from kombu_transport.worker.hold import Hold  # noqa: F401
