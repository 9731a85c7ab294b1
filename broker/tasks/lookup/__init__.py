"""Determines the state of one task from its messages, result and runs. Start with `task.py`."""
