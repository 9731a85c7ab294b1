"""The outbox's Django app under its public name, with the same label, table and migrations."""

from kombu_transport.outbox import apps


class OutboxConfig(apps.OutboxConfig):
    name = "raftmq.outbox"  # django-tenants migrates an app only if its name is in SHARED_APPS
