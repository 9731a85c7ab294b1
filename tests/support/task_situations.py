"""The situations that a task can be in, and what every interface must report for each.

`staged` puts one task into each situation on a real cluster. The situation's name is the task's ID.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

from kombu import Exchange, Queue

from broker.tasks.selection import Selection, apply_action, move, redrive
from broker.wire.queues import ENDS_TASKS
from broker.wire.unique import QUIET, UNIQUE
from kombu_transport.worker.monitoring.report import REPORTED_TASKS_MAX
from tests.browser.shop import Shop
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

SLOTS = REPORTED_TASKS_MAX + 2
WAIT_S = 60
ETA = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)


class Expected(NamedTuple):
    """One status, in the spellings of the different interfaces."""

    shown: str  #: by `task show`, `GET /tasks/{id}` and `task_state`
    listed: str  #: state and detail in the task list; "": not listed
    badge: str  #: on the task's page in the dashboard
    dead_in: str = ""  #: the queue in which the lists of dead letters show it
    reason: str = ""  #: of a revoked or dead task in `task_state`, without who revoked it
    is_joined: bool = False  #: lists show a newer call instead, unless they are searched by ID


SITUATIONS = {
    "queued": Expected("QUEUED", "queued", "queued"),
    "scheduled": Expected("SCHEDULED", "scheduled", "scheduled"),
    "retrying": Expected("SCHEDULED", "retrying", "scheduled"),
    "paused-task": Expected("QUEUED", "queued paused", "queued"),
    "paused-queue": Expected("QUEUED", "queued paused", "queued"),
    "held-key": Expected("QUEUED", "queued on hold", "queued"),
    "unregistered": Expected("QUEUED", "queued unregistered", "queued"),
    "behind-unique-run": Expected("QUEUED", "queued unique", "queued"),
    "expired": Expected("REVOKED", "revoked expired", "revoked", reason="expired"),
    "expired-before-eta": Expected("REVOKED", "revoked expired", "revoked", reason="expired"),
    "expired-older-call": Expected("QUEUED", "queued", "queued", is_joined=True),
    "unexpired-call": Expected("QUEUED", "queued", "queued", is_joined=True),
    "expired-newer-call": Expected("QUEUED", "queued", "queued"),
    "debounced-older": Expected("SCHEDULED", "scheduled", "scheduled", is_joined=True),
    "debounced-newer": Expected("SCHEDULED", "scheduled", "scheduled"),
    "running": Expected("STARTED", "running", "running"),
    "running-unreported": Expected("STARTED", "running", "running"),
    "prefetched": Expected("CHECKED_OUT", "queued reserved", "reserved"),
    "revoked-prefetched": Expected("REVOKED", "revoked revoked", "revoked", reason="revoked"),
    "revoked-running": Expected("STARTED", "running", "running"),
    "fetched": Expected("CHECKED_OUT", "queued reserved", "reserved"),
    "parked": Expected("DEAD", "", "dead", "parked", "delivery_limit"),
    "rejected": Expected("DEAD", "", "dead", "rejected.next", "rejected"),
    "timed-out": Expected("DEAD", "", "dead", "timed-out.next", "expired"),
    "dead-after-drain": Expected("DEAD", "", "dead", "dead-after-drain.next", "rejected"),
    "dead-among-live": Expected("DEAD", "dead", "dead", "dead-among-live.next", "rejected"),
    "unroutable": Expected("DEAD", "", "dead", "celery.unroutable", "unroutable"),
    "redriven": Expected("QUEUED", "queued", "queued"),
    "redriven-elsewhere": Expected("QUEUED", "queued", "queued"),
    "archived": Expected("DEAD", "", "dead", "archive", "rejected"),
    "in-delay-queue": Expected("QUEUED", "queued", "queued"),
    "after-delay-queue": Expected("QUEUED", "queued", "queued"),
    "revoked": Expected("REVOKED", "revoked", "revoked", reason="revoked"),
    "succeeded": Expected("SUCCESS", "succeeded", "succeeded"),
    "failed": Expected("FAILURE", "failed", "failed", "celery.failed"),
    "never-sent": Expected("UNKNOWN", "", ""),
}


def column(name: str) -> dict[str, str]:
    """Return the values of one field of `Expected` by task ID, except the empty ones."""
    return {id: value for id, row in SITUATIONS.items() if (value := getattr(row, name))}


@contextmanager
def staged(url: str, directory: Path) -> Iterator[Shop]:
    """Yield an application that has one task in each of the `SITUATIONS`."""
    worker = Worker(
        url,
        directory,
        queue="celery",
        pool="threads",
        concurrency=SLOTS,
        application="tests.support.situations_app",
        arguments=("--without-gossip",),
    )
    with _Stage(url, directory) as stage, worker:
        stage.add_waiting()
        stage.add_dead_lettered()
        worker.wait_ready()
        stage.add_delivered()
        yield stage


class _Stage(Shop):
    def put(self, id: str, task: str = "succeed", **options: Any) -> None:
        self.send(task, task_id=id, **options)

    def wait_until_in(self, id: str, queue: str, state: str = "ready") -> None:
        def has_arrived() -> bool:
            places = self.client.find_tasks([id])[id]
            return [(each.queue, each.state) for each in places] == [(queue, state)]

        eventually(has_arrived, WAIT_S, f"{id} to be {state} in {queue}")

    def fetch(self, queue: str) -> Any:
        return self.client.channel().get(queue)

    def add_waiting(self) -> None:
        self.put("queued", queue="idle")
        self.put("scheduled", queue="idle", eta=ETA)
        self.put("expired-before-eta", queue="idle", eta=ETA, expires=0.01)
        self.put("debounced-older", queue="idle", headers={UNIQUE: "quiet", QUIET: 3_600_000})
        self.put("debounced-newer", queue="idle", headers={UNIQUE: "quiet", QUIET: 3_600_000})
        # The quiet period keeps the first call in the queue until the second one joins it.
        joining = {UNIQUE: "joined"}
        self.put(
            "expired-older-call", queue="idle", headers={**joining, QUIET: 60_000}, expires=0.01
        )
        self.put("unexpired-call", queue="idle", headers=joining)
        self.put("expired-newer-call", queue="idle", headers=joining, expires=0.01)
        self.put("expired", queue="idle", expires=0.01)
        self.put("paused-queue", queue="paused")
        self.client.pause_queue("paused")
        self.put("held-key", queue="keyed", headers={"x-key": "acme"})
        self.client.hold_key("keyed", "acme", 3600)
        self.put("revoked", queue="idle")
        self.client.revoke_tasks(["revoked"])
        self.put("fetched", queue="fetched")
        self.fetch("fetched")
        self.client.pause_task("paused")

    def add_dead_lettered(self) -> None:
        self.put("parked", queue=Queue("parked", queue_arguments={"x-delivery-limit": 0}))
        self.fetch("parked").requeue()
        self.wait_until_in("parked", "parked", "parked")
        self.client.declare_exchange("unbound", "topic")
        self.put("unroutable", exchange=Exchange("unbound", "topic"), routing_key="nowhere")
        self.dead_letter("rejected")
        self.dead_letter("timed-out", expires=True)
        self.dead_letter("after-delay-queue", expires=True, had_worker=True)
        self.dead_letter("dead-after-drain", had_worker=True)
        self.dead_letter("in-delay-queue", {"x-message-ttl": 3_600_000, **_leading_to("idle")})
        self.dead_letter("dead-among-live")
        self.send("succeed", queue=Queue("dead-among-live.next", no_declare=True))
        self.dead_letter("redriven")
        apply_action(self.client, Selection("redriven.next"), redrive(self.client, "redriven.next"))
        self.wait_until_in("redriven", "redriven")
        self.client.declare_queue("archive")
        for id, target in (
            ("redriven-elsewhere", "after-delay-queue.next"),
            ("archived", "archive"),
        ):
            self.dead_letter(id)
            source = f"{id}.next"
            apply_action(self.client, Selection(source), move(self.client, source, "", target))
            self.wait_until_in(id, target)

    def dead_letter(
        self, id: str, arguments: Any = None, *, expires: bool = False, had_worker: bool = False
    ) -> None:
        """Dead-letter a task from a queue of its own to a second one, which has `arguments`."""
        target = f"{id}.next"
        self.client.declare_queue(target, arguments=arguments)
        if had_worker:
            channel = self.client.channel()
            channel.cancel(channel.consume(target, arguments={ENDS_TASKS: True}))
        ttl = {"x-message-ttl": 1} if expires else {}
        self.put(id, queue=Queue(id, queue_arguments={**_leading_to(target), **ttl}))
        if not expires:
            self.fetch(id).reject()
        self.wait_until_in(id, target)

    def add_delivered(self) -> None:
        self.put("succeeded")
        self.put("failed", "fail")
        self.put("retrying", "retry")
        self.put("paused-task", "paused")
        self.put("unregistered", "unregistered")
        self.wait_until_in("failed", "celery.failed")
        self.wait_for(4)  # with the revoked task
        self.put("running", "block", headers={UNIQUE: "once"})
        self.put("revoked-running", "block")
        for _ in range(SLOTS - 3):
            self.send("block")
        self.put("running-unreported", "block")
        self.put("revoked-prefetched")
        self.put("prefetched")
        self.wait_until_in("prefetched", "celery", "checked_out")
        self.put("behind-unique-run", "block", headers={UNIQUE: "once"})
        for id in ("retrying", "paused-task", "unregistered", "behind-unique-run"):
            self.wait_until_in(id, "celery", "scheduled")

        def is_reported() -> bool:
            return any(s["info"].get("running") == SLOTS for s in self.client.inspect("sessions"))

        eventually(is_reported, WAIT_S, "the worker's report")
        self.client.revoke_tasks(["revoked-prefetched", "revoked-running"])


def _leading_to(queue: str) -> dict[str, str]:
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}
