"""Former import path of `kombu_transport.safe_defaults`, kept for compatibility."""

from kombu_transport.celery_settings import safe_defaults

__all__ = ["safe_defaults"]
