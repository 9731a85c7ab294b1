"""Tracks tasks that will not run, such as expired or lost tasks, until they are finalized."""
