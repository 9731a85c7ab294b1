"""The task list: unfinished tasks from the queues, and finished runs from the history.

Start with `live.py`, which pages through the unfinished ones.
"""
