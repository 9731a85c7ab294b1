"""Runs the combined workload under faults, lets it drain, and checks its invariants."""

import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

from celery import Celery, states
from sqlalchemy import Engine, MetaData, create_engine, text

from broker.client import Client
from kombu_transport import schedules
from kombu_transport.outbox import outbox_table
from kombu_transport.runtime.locks import get_app_link
from tests.chaos.combined import resumptions
from tests.chaos.combined.app import (
    API,
    HANDED_OVER,
    MAIN,
    QUEUES,
    RUNS,
    STEPS,
    create_app,
    database_url,
)
from tests.chaos.combined.backlog import DISK_BYTES_PER_TASK, Backlog
from tests.chaos.combined.faults import CombinedFaults, DeployedWorkers, pause_tasks
from tests.chaos.combined.invariants import PERIOD_S, RATE, Call, Outcome, Run, violations
from tests.chaos.combined.producer import Producer
from tests.chaos.kept import kept_tasks
from tests.chaos.log import now_ms
from tests.chaos.report import counts
from tests.chaos.small_disk import DISK_BYTES, SmallDisk
from tests.chaos.tasks.run import states_in_history
from tests.support.celery_worker import lines_of
from tests.support.cluster import Cluster, ClusterError, eventually
from tests.support.entry_points import entry_points_installed
from tests.support.link import PROXY_HOST, Link

DRAIN_S = 150.0
"""Time allowed for each step of draining. The run's duration is added for its backlog."""
LIMITS = {"rate-per-key": f"{RATE}/s", "running-per-key": 2, "rate-margin": 30_000}
"""The margin covers a worker that is suspended between starting a task and recording the time."""


@dataclass
class CombinedReport:
    """The results of one run, which passed if `violations` is empty."""

    seconds: float
    faults: Counter[str]
    outcomes: Counter[str]
    runs: Counter[str]
    violations: list[str]
    resumable: Counter[str] = field(default_factory=Counter)
    kept: int = 0

    def lines(self) -> list[str]:
        return [
            f"{self.seconds:.0f} s of faults: {counts(self.faults)}",
            f"  calls       {counts(self.outcomes)}; {self.kept} kept",
            f"  runs        {counts(self.runs)}",
            *([f"  resumable   {counts(self.resumable)}"] if self.resumable else []),
            f"  violations  {len(self.violations)}",
            *[f"    {violation}" for violation in self.violations[:50]],
        ]


def run(
    directory: Path,
    *,
    seconds: float,
    per_s: float,
    seed: int,
    nodes: int = 3,
    waiting: int = 0,
    acks: str = "stock",
) -> CombinedReport:
    """Send about `per_s` tasks per second under faults, on top of `waiting` queued tasks."""
    directory.mkdir(parents=True, exist_ok=True)
    source = random.Random(seed)
    with ExitStack() as stack:
        replay = str(max(2000, waiting // 100))  # frequent shard checkpoints, whose cost grows
        settings = {"RAFTMQ_REPLAY_COMMANDS_MAX": replay, "RAFTMQ_ADVERTISE_HOST": PROXY_HOST}
        cluster = Cluster(directory, nodes, settings=settings)
        size, backlog = DISK_BYTES + waiting * DISK_BYTES_PER_TASK, Backlog(waiting)
        disks = [SmallDisk(node.directory / "disk", stack, size) for node in cluster.nodes]
        for node in cluster.nodes:
            node.data_dir = node.directory / "disk" / "data"
        stack.enter_context(cluster).wait_ready()
        backlog.send(cluster.nodes[0].address)
        links = [stack.enter_context(Link(n.address, PROXY_HOST, n.port)) for n in cluster.nodes]
        url = f"raftmq://{','.join(link.address for link in links)}//"
        app, engine = _set_up(url, directory, acks, stack)
        workers = DeployedWorkers(url, directory, source, acks=acks)
        stack.callback(workers.end)
        shards = list(range(cluster.shards))
        faults = CombinedFaults(
            cluster,
            shards,
            "workers",
            workers.killable,
            source,
            workers.deploy_periodically,
            disks=disks,
            links=links,
            longest_s=seconds / 5,
            waiting=waiting,
        )
        producer = Producer(app, engine, lambda: workers.version, seed)
        with ThreadPoolExecutor(2) as threads:
            sending = threads.submit(producer.run, per_s)
            pausing = threads.submit(pause_tasks, cluster.url, seed, producer.stopping)
            try:
                faults.run(now_ms() + seconds * 1000)
            finally:
                producer.stopping.set()
        sending.result()
        pauses, calls = pausing.result(), producer.calls
        cluster.wait_ready(DRAIN_S)
        found = _drain(cluster, app, engine, workers, calls, backlog, DRAIN_S + seconds)
        found += faults.violations + workers.unexpected_exits()
        found += [f"node {n.id} crashed" for n in cluster.nodes if "internal error" in n.log()]
        runs = _read_runs(directory)
        with Client(cluster.url) as client:
            found += backlog.violations(client)
            kept = {each.task_id for each in kept_tasks(client)}
            found += violations(calls, runs, pauses, states_in_history(client), kept, acks)
    attempts, unsaved = _read_attempts(directory), workers.denied_checkpoints()
    exported = {call.id for call in calls if call.task == "export" and call.result}
    found += resumptions.violations(attempts, exported, unsaved)
    faults.counts.update({"rolling deploys": workers.version, "tasks paused": len(pauses)})
    outcomes = Counter(call.outcome.value for call in calls)
    by_task = Counter(each.task.rstrip("0123456789") for each in runs)
    resumable = resumptions.summarize(attempts, unsaved)
    return CombinedReport(seconds, faults.counts, outcomes, by_task, found, resumable, len(kept))


def _set_up(url: str, directory: Path, acks: str, stack: ExitStack) -> tuple[Celery, Engine]:
    stack.enter_context(entry_points_installed(directory / "here"))
    app = stack.enter_context(create_app(url, directory, 0, acks))
    for link in (app.backend.link, get_app_link(app, "schedules"), get_app_link(app, "outbox")):
        stack.callback(lambda link=link: link.client().close())
    engine = create_engine(database_url(directory))
    stack.callback(engine.dispose)
    outbox_table(MetaData()).create(engine)
    with Client(url) as client:
        client.set_policy("limits", f"^{API}$", LIMITS)
    schedules(app).set("periodic", PERIOD_S, app.signature("periodic"), overlap="allow")
    return app, engine


def _read_runs(directory: Path) -> list[Run]:
    lines = lines_of(directory / RUNS)
    return [Run(*names, redelivered == "True", float(at)) for *names, redelivered, at in lines]


def _read_attempts(directory: Path) -> list[resumptions.Attempt]:
    records = defaultdict(list)
    for id, attempt, _, what in lines_of(directory / STEPS):
        records[id, attempt].append(what)
    return [
        resumptions.Attempt(
            id, int(start), [int(each) for each in rest if each != HANDED_OVER], HANDED_OVER in rest
        )
        for (id, _), (start, *rest) in records.items()
    ]


def _drain(
    cluster: Cluster,
    app: Celery,
    engine: Engine,
    workers: DeployedWorkers,
    calls: list[Call],
    backlog: Backlog,
    timeout_s: float,
) -> list[str]:
    """Wait for all work to finish, record the results in `calls`, and return what remains."""
    remaining, since = [], time.time()

    def wait_for(condition: Callable[[], bool], what: str) -> None:
        with suppress(ClusterError):
            eventually(lambda: workers.continue_deploy() or condition(), timeout_s, what)
            return
        remaining.append(f"timed out waiting for {what}")

    def has_caught_up() -> bool:
        return schedules(app).get("periodic").next_run.timestamp() > since

    def is_empty() -> bool:
        with engine.connect() as connection:
            rows = connection.scalar(text("SELECT count(*) FROM raftmq_outbox"))
        return not rows and not any(
            each.ready + each.checked_out + each.scheduled + each.parked + each.unfinalized
            > (len(backlog.scheduled) if each.name == MAIN else 0)
            for each in map(cluster.queue, QUEUES * 2)  # a task may send another meanwhile
        )

    wait_for(has_caught_up, "the scheduler to catch up")
    schedules(app).delete("periodic")
    wait_for(is_empty, "the outbox and the queues to drain")
    if remaining:
        remaining += [str(cluster.queue(name)) for name in QUEUES]
    for call in calls:
        if call.outcome is Outcome.CONFIRMED:
            meta = app.backend.get_task_meta(call.id)
            if meta["status"] in states.READY_STATES:
                value = meta["result"]
                call.result = type(value).__name__ if isinstance(value, Exception) else value
    return remaining
