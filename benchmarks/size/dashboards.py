"""Measures an application's calls without and with open dashboards.

The dashboards run in another process, so that they do not compete for the application's GIL.
"""

import json
import multiprocessing
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from benchmarks.meter import Latencies
from benchmarks.size.contents import BACKLOG, WAIT_S
from benchmarks.size.operations import delay, poll, read_result
from benchmarks.size.system import System

PAUSE_FACTOR = 10
"""The dashboard pauses for at least this multiple of a request's duration."""
RATES = {delay: 100, poll: 20, read_result: 20}
"""The application's calls per second."""

_FRAME = {"/cluster/members": 10}
_QUEUE = f"/queues/%2F/{BACKLOG}"
_DEPLOYS, _PAUSED = {"/deploys?vhost=%2F": 10}, {"/paused?vhost=%2F": 2}
_RETENTION = {"/history/size?vhost=%2F": 30}
_SPARKLINE = {f"{_QUEUE}/history?since=1h&step=1m": 60}
_NUMBERS = "/history/numbers?vhost=%2F&since=1h&step=1m"
PAGES: dict[str, dict[str, float]] = {
    "": {
        "/overview": 2,
        _NUMBERS: 4,
        "/schedule/warnings?vhost=%2F": 30,
        "/task-counts?vhost=%2F&since=1h": 2,
        "/history/failures?vhost=%2F&since={since_ms}": 5,
        "/history/queues?vhost=%2F&since=1h&step=10s": 5,
        "/history?until=1h&since=1h&state=failed&vhost=%2F": 30,
        **_FRAME | _DEPLOYS | _PAUSED | _RETENTION | _SPARKLINE,
    },
    "tasks?state=queued": {
        "/tasks?vhost=%2F&state=queued&limit=50&counts=true": 2,
        **_FRAME | _DEPLOYS,
    },
    "failures": {
        "/history/failures?vhost=%2F&since=24h": 20,
        "/history?until=24h&since=24h&state=failed&vhost=%2F": 30,
        **_FRAME | _DEPLOYS | _PAUSED | _RETENTION,
    },
    "queues": {"/queues": 2, **_FRAME | _SPARKLINE},
    _QUEUE[1:]: {
        _QUEUE: 2,
        f"{_QUEUE}/groups?state=ready&by=task": 10,
        f"{_QUEUE}/messages?state=ready&limit=100&preview=200": 2,
        f"{_QUEUE}/history?since=1h&step=10s": 5,
        **_FRAME | _DEPLOYS | _PAUSED,
    },
}
"""The paths that each page polls, with their intervals in seconds, by the page's URL fragment."""


@dataclass(slots=True)
class Calls:
    """The outcome of repeating one call."""

    latencies: Latencies = field(default_factory=Latencies)
    errors: Counter[str] = field(default_factory=Counter)


def _repeat(call: Callable[[], object], pause_s: Callable[[float], float], seconds: float) -> Calls:
    calls, end = Calls(), time.monotonic() + seconds
    while (began := time.monotonic()) < end:
        try:
            call()
        except Exception as error:  # noqa: BLE001 - every error is reported
            calls.errors[repr(error)[:200]] += 1
        now = time.monotonic()
        calls.latencies.seconds.append(now - began)
        time.sleep(max(0.0, min(pause_s(now - began), end - now)))
    return calls


def _poll_path(url: str, every_s: float, seconds: float) -> Calls:
    def request() -> None:
        with urllib.request.urlopen(url, timeout=WAIT_S) as response:
            response.read()

    return _repeat(request, lambda taken_s: max(every_s, PAUSE_FACTOR * taken_s), seconds)


def _open_pages(polls: Sequence[tuple[str, float]], seconds: float) -> list[Calls]:
    with ThreadPoolExecutor(len(polls)) as threads:
        return list(threads.map(lambda each: _poll_path(*each, seconds), polls))


def _run_application(system: System, seconds: float) -> dict[str, Calls]:
    def run(call: Callable[[System], None]) -> Calls:
        call(system)  # each thread connects on its first call
        ready.wait(WAIT_S)
        return _repeat(partial(call, system), lambda taken_s: 1 / RATES[call] - taken_s, seconds)

    ready = threading.Barrier(len(RATES))
    with ThreadPoolExecutor(len(RATES)) as threads:
        return dict(zip((call.__name__ for call in RATES), threads.map(run, RATES), strict=True))


def _report(system: System, title: str, seconds: float) -> dict[str, Calls]:
    since, before = time.time(), system.cpu_s()
    calls = _run_application(system, seconds)
    cores = (system.cpu_s() - before) / (time.time() - since)
    loop_ms, stall_ms = system.longest_ms(since)
    print(
        f"{title}: the node used {cores:.0%} of a core; longest loop iteration {loop_ms:.0f} ms, "
        f"with other threads {stall_ms:.0f} ms"
    )
    for name, each in calls.items():
        times = each.latencies
        print(
            f"  {name:<12}{len(times.seconds):6,} calls, p50 {times.percentile_ms(50):.1f} ms, "
            f"p99 {times.percentile_ms(99):.1f} ms, maximum {1000 * max(times.seconds):.0f} ms, "
            f"failed: {dict(each.errors) or 0}",
            flush=True,
        )
    return calls


def compare(system: System, seconds: float) -> bool:
    """Print the application's latency in both cases, and return whether no call failed."""
    since_ms = json.loads(system.get(_NUMBERS))["since_ms"]
    polls = [
        (system.node.http_url + path.format(since_ms=since_ms), every_s)
        for page in PAGES.values()
        for path, every_s in page.items()
    ]
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as browser:
        browser.submit(_open_pages, polls, 0).result()  # imports this module
        alone = _report(system, "without dashboards", seconds)
        pages = browser.submit(_open_pages, polls, seconds)
        beside = _report(system, f"with {len(PAGES)} dashboards", seconds)
        requests = pages.result()
    for (url, _), each in zip(polls, requests, strict=True):
        if each.errors:
            print(f"  {url} failed: {dict(each.errors)}")
    before, after = (calls["delay"].latencies.percentile_ms(99) for calls in (alone, beside))
    count = sum(len(each.latencies.seconds) for each in requests)
    print(
        f"with {count} dashboard requests, the p99 of delay() is {after / before:.2f} times as long"
    )
    return not any(each.errors for each in (*alone.values(), *beside.values(), *requests))
