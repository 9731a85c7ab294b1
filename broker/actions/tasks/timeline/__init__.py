"""Shows what has happened to one task or group, and explains what it is waiting for.

Start with `builder.py`. The other readers of workflows also use `history.py` and `queues.py`.
"""
