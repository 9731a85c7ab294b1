"""Celery calls for asyncio. Importing this module also makes results awaitable."""

from kombu_transport.aio import resource, run_sync, send, wait

__all__ = ["resource", "run_sync", "send", "wait"]
