"""The backend for Django's `CACHES` setting."""

from kombu_transport.django_cache import RaftMQCache

__all__ = ["RaftMQCache"]
