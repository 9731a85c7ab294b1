"""Prints what resumable tasks observe around Django transactions."""

import json
from functools import partial

import django
from celery import Celery
from django.conf import settings
from django.db import connection
from django.db.transaction import atomic, on_commit, set_rollback
from sqlalchemy import create_engine

from raftmq import resumable, run_interrupted

define = resumable(Celery().task, bind=True)
hooks, starts = [], []


@define
def commit(self):
    starts.append(self.progress)
    for item in range(self.progress or 0, 3):
        with atomic():
            self.checkpoint(item + 1)
            connection.cursor().execute("insert into items values (%s)", [item])
            on_commit(partial(hooks.append, item))
    rows = [item for (item,) in connection.cursor().execute("select * from items")]
    return {"rows": rows, "hooks": hooks, "starts": starts}


@define
def rollback(self):
    with atomic():
        self.checkpoint("rolled back")
        seen = [self.progress]
        set_rollback(True)
    seen.append(self.progress)
    with atomic():
        self.checkpoint("outer")
        with atomic():
            self.checkpoint("savepoint")
            set_rollback(True)
        seen.append(self.progress)
    return [*seen, self.progress]


@define
def two_databases(self):
    with atomic():
        with atomic("other"):
            self.checkpoint("one")
        set_rollback(True)
    first = self.progress
    with atomic(), atomic("other"):
        self.checkpoint("both")
    return [first, self.progress]


@define
def with_sqlalchemy(self):
    engine, seen = create_engine("sqlite://"), []
    with engine.begin():
        with atomic():
            self.checkpoint("Django rolled back")
            set_rollback(True)
        seen.append(self.progress)
    with atomic(), engine.connect() as other:
        other.begin()
        self.checkpoint("SQLAlchemy rolled back")
    seen.append(self.progress)
    with atomic(), engine.begin():
        self.checkpoint("both")
    return [*seen, self.progress]


if __name__ == "__main__":
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(DATABASES={"default": database, "other": dict(database)})
    django.setup()
    connection.cursor().execute("create table items (number integer)")
    seen = {"commit": run_interrupted(commit.s()), "rollback": rollback()}
    print(json.dumps({**seen, "two databases": two_databases(), "mixed": with_sqlalchemy()}))
