"""Celery calls for asyncio. Importing this module also makes results awaitable."""

from kombu_transport.aio import send, wait

__all__ = ["send", "wait"]
