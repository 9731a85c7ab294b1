"""Actions on Celery tasks, workflows, schedules and workers, shared by the CLI and the HTTP API.

The modules define the actions, and the packages read the data that they show. For an example, start
with `show.py`. `retry.py` retries one task and `retry_many.py` a selection, and both send through
`broker.client.tasks.retry`.
"""
