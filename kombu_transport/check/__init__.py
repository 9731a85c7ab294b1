"""Finds the settings of a Celery application that behave differently on RaftMQ."""
