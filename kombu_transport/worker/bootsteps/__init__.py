"""Services and adjustments that a worker starts with, and that no run of a task depends on.

Each module is independent. `worker.startup` installs them, except for `keep_failed.py`, which
`safe_defaults` adds.
"""
