"""`client.tasks`: searches the task history, computes statistics, and retries or erases runs.

Start with `calls.py`, the public methods. `lookup.py` determines a task's status, and `retry.py`
sends failed tasks again.
"""
