"""Celery calls for asyncio. Importing this module also makes results awaitable."""

from kombu_transport.aio import AsyncWorkflow, resource, run_sync, send, wait, workflow

__all__ = ["AsyncWorkflow", "resource", "run_sync", "send", "wait", "workflow"]
