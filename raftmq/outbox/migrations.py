"""Directs Django to the migrations that both names of the outbox app share."""

from kombu_transport.outbox import migrations

__path__ = migrations.__path__
