"""Helpers and task classes for Celery applications, exported by `kombu_transport`."""
