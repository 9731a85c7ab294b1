"""The result store behind Celery's `raftmq://` backend: values that expire, counters and chords.

Start with `machine.py`, which stores, expires and evicts values. `chords.py` counts the parts of a
chord, `watchers.py` pushes a result to the waiting clients, and `archive/` moves old ones to disk.
"""
