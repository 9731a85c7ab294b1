"""The backend for Django's `TASKS` setting."""

from kombu_transport.django_tasks import RaftMQBackend

__all__ = ["RaftMQBackend"]
