"""Sends health warnings to a webhook, and calls the heartbeat URL."""
