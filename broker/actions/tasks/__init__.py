"""Actions on Celery tasks, workflows, schedules and workers, shared by the CLI and the HTTP API.

The modules define the actions and their terminal output, and `broker.tasks` does the work. For an
example, start with `show_timeline.py`. `retry.py` retries one task and `retry_many.py` a selection.
"""
