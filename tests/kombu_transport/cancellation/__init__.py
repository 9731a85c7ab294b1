"""Canceling whole workflows, with real workers."""
