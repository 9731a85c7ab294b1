"""Receives a task's message, and follows its run from the pool to its outcome.

Start with `consumer.py`, which decides whether a message may run. `request.py` turns Celery's
callbacks into events, and `runs.py` acts on them. Celery's own tracer runs the task.
"""
