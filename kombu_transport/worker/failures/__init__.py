"""Handles the tasks that keep failing.

`crash_limit.py` counts a task's crashes when `worker.settlement` reports them, and detects a poison
task. `dead_letters.py` keeps a failed task in the `celery.failed` queue, and
`kept_tasks.py` keeps the lost tasks and the failures that are too large for the history.
"""
