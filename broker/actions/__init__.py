"""Operator actions, each defined once for both the command line and the HTTP API.

Start with `action.py`, the base classes, and `catalog.py`, which lists every action. A module named
`*_as_text` has the terminal output. Actions on Celery tasks and workers are in `tasks/`.
"""
