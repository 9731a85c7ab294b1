"""The backend and the invalidation strategy for dogpile.cache."""

from kombu_transport.dogpile_cache import RaftMQBackend, SharedInvalidation

__all__ = ["RaftMQBackend", "SharedInvalidation"]
