"""Finds the settings of a Celery application that behave differently on RaftMQ.

Start with `application.py`, which `celery raftmq check` and every starting worker run.
"""
