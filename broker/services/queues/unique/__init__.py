"""Unique tasks: merges the waiting calls that have the same unique ID, and runs one at a time.

Start with `unique_queue.py`. The decorator is in `kombu_transport.app.unique`.
"""
