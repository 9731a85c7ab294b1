"""Sends the combined workload, and records what each call was promised."""

import itertools
import random
import threading
import time
import uuid
from collections.abc import Callable

from amqp.exceptions import AMQPError
from celery import Celery, chord
from celery.exceptions import BackendError
from kombu.exceptions import KombuError
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from broker.errors import RaftMQError
from kombu_transport.errors import NotQueued, StorageFull
from kombu_transport.outbox import outbox
from tests.chaos.combined.invariants import Call, Outcome

OUTAGE = (KombuError, AMQPError, BackendError, RaftMQError, OSError)
TENANTS = ("a", "a", "a", "b", "c")
PAGES = 3


class Producer:
    """Sends from one thread, so that a higher label always means a later call."""

    def __init__(self, app: Celery, engine: Engine, version: Callable[[], int], seed: int) -> None:
        self.calls: list[Call] = []
        self.stopping = threading.Event()
        self._app, self._engine, self._version = app, engine, version
        self._random, self._labels = random.Random(seed), itertools.count()

    def run(self, per_s: float) -> None:
        """Send about `per_s` tasks per second until `stopping` is set."""
        senders = [self._send_task] * 6 + [self._send_chord, self._send_in_transaction]
        due = time.monotonic()
        while not self.stopping.wait(max(0.0, due - time.monotonic())):
            before = len(self.calls)
            try:
                outcome = self._random.choice(senders)()
            except StorageFull:  # a chord may have been stored in part
                outcome = Outcome.REJECTED if len(self.calls) == before + 1 else Outcome.UNKNOWN
            except NotQueued:
                outcome = Outcome.REJECTED
            except OUTAGE:
                outcome = Outcome.UNKNOWN
            for call in self.calls[before:]:
                call.outcome = outcome
            due += (len(self.calls) - before) / per_s

    def _signature(self, name: str):
        name = f"added{self._version()}" if name == "added" else name
        tenant, label = self._random.choice(TENANTS), next(self._labels)
        call = Call(name, label, str(uuid.uuid4()), tenant, time.time())
        self.calls.append(call)
        more = {"render": [label % PAGES], "held": [call.sent_s + 1]}.get(name, [])
        options = {"task_id": call.id, "headers": {"x-key": tenant}}
        return self._app.signature(name, [label, *more], options=options)

    def _send_task(self) -> Outcome:
        names = ("plain", "early", "limited", "render", "retrying", "held", "failing", "added")
        names += ("render", "limited", "export", "fetch")
        signature = self._signature(self._random.choice(names))
        if signature.task == "failing":
            signature.on_error(self._app.signature("errback", signature.args, immutable=True))
        signature.apply_async(countdown=self._random.choice((None, None, None, 1, 7)))
        return Outcome.CONFIRMED

    def _send_chord(self) -> Outcome:
        tasks = ("plain", "limited", "render", "retrying", "held", "added", "export", "fetch")
        names = self._random.sample(tasks, 3)
        workflow = chord([*map(self._signature, names)], self._signature("body"), app=self._app)
        *parts, body = self.calls[-4:]
        body.parts = parts
        workflow.apply_async(task_id=body.id)
        return Outcome.CONFIRMED

    def _send_in_transaction(self) -> Outcome:
        with Session(self._engine) as session:
            session.begin()
            with outbox(session):
                self._signature(self._random.choice(("ordered", "limited", "added"))).delay()
            if self._random.random() < 0.2:
                session.rollback()
                return Outcome.REJECTED
            session.commit()
        return Outcome.CONFIRMED
