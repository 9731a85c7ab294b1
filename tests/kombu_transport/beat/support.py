"""Creates schedulers and stored entries."""

import time
from typing import Any

import msgspec
from celery import Celery

from broker.client import Client
from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import Entry, EntryRecord, record_key
from kombu_transport.beat import RaftMQScheduler

HOURLY = Entry(task="shop.total", every=3600)


def store_in_the_past(client: Client, seconds: float) -> ScheduleStore:
    return ScheduleStore(client, "shop", now_us=lambda: int((time.time() - seconds) * 1e6))


def make_late(client, name, seconds):
    record = EntryRecord(1, next_us=int((time.time() - seconds) * 1e6))
    client.results.put(record_key("shop", name), msgspec.json.encode(record), ttl=60)


def scheduler_of(url: str, name: str, **entries: Any) -> RaftMQScheduler:
    app = Celery(name, broker=url, set_as_current=False)
    app.conf.update(beat_schedule=entries, result_expires=None, timezone="Europe/Berlin")
    scheduler = RaftMQScheduler(app=app)
    scheduler.tick()
    return scheduler
