"""Reads and repairs Celery tasks and workflows, for the Python API, the CLI and the HTTP API.

    workflow_list, task_list   find many workflows or tasks
    cancel, cancellations      cancels a workflow; the list of canceled workflows
    workflow                   one workflow: its timeline, stages and verdict
    lookup                     the state of one task
    repair                     retries, erasure and the effects of revocations
    model                      what a Celery message means; nodes and workers use it too

Terminal output is in `broker.actions.tasks`.
"""
