"""Independent additions to a worker's startup: threads beside its pool, and its control traffic.

`worker.startup` and `worker.patches` install them. `safe_defaults` adds `keep_failed.py`.
"""
