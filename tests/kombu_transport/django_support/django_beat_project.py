"""A Django project with django-celery-beat. Run it with a JSON object of rows to save them."""

import json
import os
import sys

from celery import Celery

INSTALLED_APPS, USE_TZ, SECRET_KEY = ["django_celery_beat"], True, "test"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "beat.sqlite3"}}

os.environ["DJANGO_SETTINGS_MODULE"] = "tests.kombu_transport.django_support.django_beat_project"
app = Celery("simulated", broker=os.environ["BROKER"])


@app.on_after_finalize.connect
def add_entry(sender, **_):
    for name in ("coded", "coded off", "coded phase"):
        sender.add_periodic_task(3600, sender.signature(name), name=name)


def save(rows):
    import django
    from django.db import connection

    django.setup()
    from django_celery_beat import models

    kinds = {
        "interval": models.IntervalSchedule,
        "crontab": models.CrontabSchedule,
        "clocked": models.ClockedSchedule,
        "solar": models.SolarSchedule,
    }
    with connection.schema_editor() as editor:  # much faster than the migrations
        for model in (*kinds.values(), models.PeriodicTask, models.PeriodicTasks):
            editor.create_model(model)
    for name, row in rows.items():
        related = {kind: kinds[kind].objects.create(**row[kind]) for kind in kinds if kind in row}
        models.PeriodicTask.objects.create(name=name, task=name, **row | related)


if __name__ == "__main__":
    save(json.loads(sys.argv[1]))
