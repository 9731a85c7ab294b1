"""Gives a final state to tasks that will not run, such as expired, purged or lost tasks."""
