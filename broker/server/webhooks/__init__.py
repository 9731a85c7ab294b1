"""Sends health warnings to a webhook, and calls the heartbeat URL.

Start with `monitor.py`. `broker.health.announcements` decides when a warning is sent.
"""
