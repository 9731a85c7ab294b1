"""Holds back the tasks that an operator has paused by name, or that a worker has declined.

Start with `waits.py`, which describes the state.
"""
