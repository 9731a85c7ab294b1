"""Runs workers with default settings under faults, and checks what happens to each task."""

import random
import statistics
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

from celery import Celery

from benchmarks.redis_server import redis_server
from broker.client import Client
from tests.chaos.kept import kept_tasks
from tests.chaos.log import now_ms
from tests.chaos.report import counts
from tests.chaos.tasks import app as tasks
from tests.chaos.tasks.calls import Caller, Senders, has_backend
from tests.chaos.tasks.faults import TaskFaults
from tests.chaos.tasks.judge import LOST, SUCCESS, Observations, SentTask, violations
from tests.chaos.tasks.options import Options
from tests.chaos.tasks.workers import Workers
from tests.support.celery_worker import lines_of
from tests.support.cluster import READY_S, Cluster, ClusterError, eventually
from tests.support.entry_points import entry_points_installed
from tests.support.link import PROXY_HOST, Link

END_S = 25.0
"""Time allowed after the last fault and the grace period, for the remaining tasks."""
SETTLED_S = 3.0
"""Outlasts a task, because one that was given up may still be running."""


@dataclass
class TaskReport:
    """The results of one run. The run passed if `violations` is empty."""

    seconds: float
    faults: Counter[str]
    ends: Counter[str] = field(default_factory=Counter)
    kept: Counter[str] = field(default_factory=Counter)  #: the lost tasks, by how far they got
    violations: list[str] = field(default_factory=list)
    waited_s: float = 0.0  #: the longest time from a publish until its `get()` returned
    lost_s: list[float] = field(default_factory=list)
    """For each lost task that the caller waited for, seconds from start to notification."""

    def lines(self) -> list[str]:
        """Return the report as lines of text."""
        times = self.lost_s or [0.0]
        lost = f"median {statistics.median(times):.1f} s, max {max(times):.1f} s"
        return [
            f"{self.seconds:.0f} s of faults: {counts(self.faults)}",
            f"  outcomes    {self.ends.total()} tasks: {counts(self.ends)}",
            f"  kept        {counts(self.kept)}",
            f"  get()       waited {self.waited_s:.1f} s at most",
            f"  lost tasks  time from start to notification: {lost} ({len(self.lost_s)} timed)",
            f"  violations  {len(self.violations)}",
            *[f"    {violation}" for violation in self.violations[:50]],
        ]

    def count(self, task: SentTask, seen: Observations) -> None:
        outcome, starts = seen.outcome(task), seen.starts.get(task.number)
        self.ends[" ".join(filter(None, (task.kind, task.fate, outcome)))] += 1
        if seen.kept[task.id]:
            progress = "finished" if task.number in seen.ended else "started"
            self.kept[progress if starts else "never started"] += 1
        if task.had_waited and task.heard_s:
            self.waited_s = max(self.waited_s, task.heard_s - task.at_s)
            if outcome == LOST and starts:
                self.lost_s.append(task.heard_s - starts[-1])


class _Workers(Workers):
    """Every second worker connects through the proxies, so that a partition spares the others."""

    application = tasks.__name__

    def __init__(self, *args, proxied: str, settings: dict[str, str]) -> None:
        self._proxied, self._settings = proxied, settings
        super().__init__(*args)

    def url(self, index: int) -> str:
        return self._url if index % 2 else self._proxied

    def environment(self) -> dict[str, str]:
        return super().environment() | self._settings

    def queues(self, pool: str) -> str:
        return tasks.QUEUE


def run(directory: Path, options: Options, *, seconds: float, per_s: float) -> TaskReport:
    """Send tasks under each of the hardest faults, and then under random ones until `seconds`."""
    directory.mkdir(parents=True, exist_ok=True)
    source, output, backend = random.Random(options.seed), directory / "lines", options.backend
    output.touch()
    with ExitStack() as stack:
        # Nodes advertise their proxies, so that a worker cannot escape a partition by failing over.
        cluster = Cluster(directory, settings={"RAFTMQ_ADVERTISE_HOST": PROXY_HOST})
        stack.enter_context(cluster).wait_ready()
        links = [stack.enter_context(Link(n.address, PROXY_HOST, n.port)) for n in cluster.nodes]
        stack.enter_context(entry_points_installed(directory / "here"))
        if backend == "redis":
            backend = stack.enter_context(redis_server(directory / "redis", durable=False))
        app = stack.enter_context(tasks.create_app(cluster.url, backend, options.grace))
        if backend == "raftmq":
            stack.callback(lambda: app.backend.client.close())
        workers = _Workers(
            *(cluster.url, directory, source, options.pools),
            proxied=f"raftmq://{','.join(link.address for link in links)}//",
            settings={tasks.BACKEND: backend, tasks.GRACE: str(options.grace)},
        )
        stack.callback(workers.end)
        for worker in workers.living.values():
            worker.wait_ready()
        senders = Senders(app, output, per_s, options.seed)
        stack.callback(senders.end)
        patience_s, began_ms = options.grace + END_S, now_ms()
        (caller := Caller(app, senders.confirmed, patience_s)).start()
        faults = TaskFaults(
            *(cluster, [cluster.queue(tasks.QUEUE).shard], "workers", workers.killable, source),
            workers.kill_periodically,
            workers=workers,
            links=links,
            grace_s=options.grace,
            send_burst=senders.send_burst,
            output=output,
        )
        faults.run_each()
        faults.run(began_ms + seconds * 1000)
        faults.counts["workers killed"] += workers.kills
        report = TaskReport((now_ms() - began_ms) / 1000, faults.counts)
        cluster.wait_ready()
        senders.end()
        report.violations += _drain(cluster, workers, patience_s + report.seconds)
        caller.end()
        with Client(cluster.url, connect_timeout=READY_S) as client:
            seen = _settle(client, app, output, senders.all)
    report.violations += violations(senders.all, seen)
    for task in senders.confirmed:
        report.count(task, seen)
    return report


def _drain(cluster: Cluster, workers: Workers, timeout_s: float) -> list[str]:
    def is_empty() -> bool:
        workers.replace_dead()
        queue = cluster.queue(tasks.QUEUE)
        return not (queue.ready or queue.checked_out or queue.unfinalized)

    with suppress(ClusterError):
        eventually(is_empty, timeout_s, "an empty queue")
        return []
    return [f"the queue did not drain: {cluster.queue(tasks.QUEUE)}"]


def _settle(client: Client, app: Celery, output: Path, sent: list[SentTask]) -> Observations:
    """Wait for records that lag their results, and for late successes to remove kept tasks."""
    deadline = time.monotonic() + END_S
    while True:
        time.sleep(SETTLED_S)
        seen = _observe(client, app, output, sent)
        if not violations(sent, seen) or time.monotonic() > deadline:
            return seen


def _observe(client: Client, app: Celery, output: Path, sent: list[SentTask]) -> Observations:
    starts, ended, late_successes = defaultdict(list), set(), None
    kept = Counter(each.task_id for each in kept_tasks(client))
    if has_backend(app):
        lost = (task.id for task in sent if task.end == LOST)
        stored = {id: app.backend.get_task_meta(id, cache=False)["status"] for id in lost}
        late_successes = {id for id, state in stored.items() if state == SUCCESS}
    rows = states_in_history(client)
    for number, word, at, _ in lines_of(output):
        if word == "begins":
            starts[int(number)].append(float(at))
        else:
            ended.add(int(number))
    return Observations(dict(starts), ended, rows, kept, late_successes)


def states_in_history(client: Client) -> dict[str, list[str]]:
    """Return the states of each task's runs, by task ID."""
    rows: dict[str, list[str]] = {}
    page = None
    while page is None or page.next is not None:
        page = client.tasks.history(after=page and page.next, limit=1000)
        for each in page.runs:
            rows.setdefault(each.task_id, []).append(each.state)
    return rows
