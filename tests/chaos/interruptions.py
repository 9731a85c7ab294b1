"""Interrupts clients and nodes under load without crashing a client, and excuses nothing.

Every accepted task must run exactly once, a rejected one never, and no errback may run.
"""

import itertools
import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from celery import chord

from kombu_transport.errors import MaybeQueued, NotQueued
from kombu_transport.runtime.safe_settings import SAFE_SETTINGS
from tests.chaos.combined.invariants import Outcome
from tests.chaos.combined.run import CombinedReport
from tests.kombu_transport.interruptions.app import SINGLETON
from tests.kombu_transport.interruptions.site import Site, call, order

LENGTHS_S = (1, 4, 7, 12, 12, 20, 30, 60)
CALM_S = (10, 15)
"""Long enough for every client to resume, so that two interruptions do not add up."""
SENDERS = 4


def run(directory, *, seconds, per_s, seed, nodes=3):
    directory.mkdir(parents=True, exist_ok=True)
    source, faults, stopping = random.Random(seed), Counter(), threading.Event()
    with Site(directory) as site, ThreadPoolExecutor(SENDERS) as threads:
        app = site.start(nodes).producer(proxied=True)
        workers = [
            site.worker(pool, proxied=True, pool=pool, concurrency=6, arguments=("-E",))
            for pool in ("prefork", "threads", "gevent")
        ]
        workers.append(site.worker("safe", proxied=True, concurrency=6, settings=SAFE_SETTINGS))
        senders = [
            threads.submit(_send, app, f"{seed}.{n}", per_s / SENDERS, stopping)
            for n in range(SENDERS)
        ]
        ends = time.monotonic() + seconds
        try:
            while time.monotonic() < ends:
                faults[
                    _interrupt(site, workers, source, min(source.choice(LENGTHS_S), seconds))
                ] += 1
                time.sleep(source.uniform(*CALM_S))
        finally:
            stopping.set()
        calls = [each for sender in senders for each in sender.result()]
        site.wait_drained()
        runs = site.runs()
        found = violations(calls, runs)
        found += [f"{each.worker} lost its session" for each in site.client.tasks.gone_workers()]
        replies = site.producer().control.ping(timeout=30, limit=len(workers))
        if len(replies) != len(workers):
            found.append(f"only these workers receive control commands: {replies}")
    outcomes = Counter(outcome.value for outcome, _ in calls)
    return CombinedReport(seconds, faults, outcomes, Counter(tasks=runs.total()), found)


def violations(calls, runs):
    """Compare the runs with those that each (outcome, expected runs) in `calls` allows."""
    required, allowed = Counter(), Counter()
    for outcome, names in calls:
        required.update(names if outcome is Outcome.CONFIRMED else ())
        allowed.update(() if outcome is Outcome.REJECTED else names)
    wrong = (runs - allowed) + (required - runs)
    return [f"{name} ran {runs[name]} times instead of {allowed[name]}" for name in wrong]


def _interrupt(site, workers, source, seconds):
    cluster = site.cluster
    kind = source.choice(("drop", "drop one way", "reset", "suspend worker", "suspend", "restart"))
    if kind == "suspend worker":
        os.killpg(pid := source.choice(workers).process.pid, signal.SIGSTOP)
        time.sleep(seconds)
        os.killpg(pid, signal.SIGCONT)
    elif kind in ("suspend", "restart"):
        nodes = source.sample(cluster.nodes, source.randint(1, len(cluster.nodes)))
        for node in nodes:
            (cluster.pause if kind == "suspend" else cluster.terminate)(node)
        time.sleep(seconds)
        for node in nodes:
            (cluster.resume if kind == "suspend" else cluster.restart)(node)
        cluster.wait_ready()
        return f"{kind} {len(nodes)} nodes"
    elif kind == "reset":
        site.cut()
        time.sleep(1)  # beyond `session_grace`, a reset cannot be told from a crash
    else:
        spared = {} if kind == "drop" else {source.choice(("requests", "responses")): False}
        site.stall(**spared)
        time.sleep(seconds)
    site.restore()
    return kind


def _send(app, sender, per_s, stopping):
    source, calls, numbers = random.Random(sender), [], itertools.count()
    while not stopping.wait(2 / per_s):  # a workflow has about two tasks
        workflow, names = _workflow(app, source, f"{sender}.{next(numbers)}")
        try:
            workflow.delay()
            calls.append((Outcome.CONFIRMED, names))
        except NotQueued:
            calls.append((Outcome.REJECTED, names))
        except MaybeQueued:
            calls.append((Outcome.UNKNOWN, names))
    return calls


def _workflow(app, source, label):
    """Return a random workflow and the runs that it must record."""
    kind = source.choice(("early", "late", SINGLETON, "retry", "send", "chord"))
    name, seconds = f"{kind}-{label}", source.choice((0.0, 0.0, 0.2, 3.0))
    if kind == "chord":
        parts = [call(app, task, f"{name}-{task}", seconds) for task in ("early", "late")]
        body = call(app, "early", name).on_error(call(app, "early", f"undo-{name}"))
        return chord(parts, body, app=app), [name, f"{name}-early", f"{name}-late"]
    if kind in ("retry", "send"):
        second = name if kind == "retry" else f"{name}-child"
        return order(app, "then", name, seconds, kind), [name, second, f"after-{name}"]
    return order(app, kind, name, seconds), [name, f"after-{name}"]
