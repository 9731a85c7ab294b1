"""`make bench-results`: compares Celery's round-trip latency on RaftMQ and Redis.

    python -m benchmarks.results [--rounds 3]

Each system acts as both broker and result backend for a single-process worker. RaftMQ runs on three
nodes; Redis runs once without fsync and once with `appendfsync always`. Redis is skipped unless
`redis-server` is on the PATH and the `redis` package is installed. Rounds alternate, so that other
load on the machine affects all systems equally.
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from celery import Celery, chord, group

from benchmarks.redis_server import redis_is_installed, redis_server
from benchmarks.results_app import URL, application
from tests.support.cluster import Cluster, eventually, python_environment

WARM_UP = 20
WAIT_S = 120.0


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.results", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--calls", type=int, default=200, help="round trips in a round")
    parser.add_argument("--parts", type=int, default=1000, help="tasks in the chord")
    parser.add_argument("--pool", default="prefork", help="the worker's pool")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-results-") as name, ExitStack() as stack:
        folder = Path(name)
        cluster = stack.enter_context(Cluster(folder, shards=8))
        cluster.wait_ready()
        urls = {"RaftMQ, 3 nodes": cluster.url}
        if redis_is_installed():
            urls["Redis"] = stack.enter_context(redis_server(folder / "redis", durable=False))
            url = stack.enter_context(redis_server(folder / "redis-aof", durable=True))
            urls["Redis, fsync always"] = url
        else:
            print("skipping Redis: redis-server or the redis package is missing", flush=True)
        figures: dict[str, dict[str, list[float]]] = {}
        apps = {}
        for number, (who, url) in enumerate(urls.items()):
            apps[who] = application(url)
            stack.enter_context(_worker(url, folder / f"worker-{number}.log", given.pool))
            for _ in range(WARM_UP):
                _call(apps[who])
        for _ in range(given.rounds):
            for who, app in apps.items():
                seen = figures.setdefault(who, {})
                for what, seconds in _round(app, given.calls, given.parts):
                    seen.setdefault(what, []).append(seconds)
                    print(f"{who:<22}{what:<28}{seconds * 1e3:10.2f} ms", flush=True)
        _report(figures)


def _report(figures: dict[str, dict[str, list[float]]]) -> None:
    first = next(iter(figures))
    print("\nmedians of all rounds; in parentheses, RaftMQ's time divided by Redis's")
    for what in figures[first]:
        mine = statistics.median(figures[first][what])
        cells = [
            f"{who} {statistics.median(seen[what]) * 1e3:,.2f} ms"
            + ("" if who == first else f" ({mine / statistics.median(seen[what]):.2f})")
            for who, seen in figures.items()
        ]
        print(f"{what:<28}" + "; ".join(cells))


def _round(app: Celery, calls: int, parts: int) -> Iterator[tuple[str, float]]:
    seconds = [_timed(lambda: _call(app)) for _ in range(calls)]
    yield "delay().get(), median", statistics.median(seconds)
    yield "delay().get(), p95", statistics.quantiles(seconds, n=20)[18]
    add, total = app.tasks["results.add"], app.tasks["results.total"]

    def run_chord() -> None:
        result = chord((add.s(n, n) for n in range(parts)), total.s())()
        assert result.get(timeout=WAIT_S) == parts * (parts - 1)

    def run_group() -> None:
        result = group(add.s(n, n) for n in range(200))()
        assert result.get(timeout=WAIT_S) == [2 * n for n in range(200)]

    yield f"chord of {parts}", _timed(run_chord)
    yield "group of 200", _timed(run_group)


def _call(app: Celery) -> None:
    assert app.tasks["results.add"].delay(2, 3).get(timeout=WAIT_S) == 5


def _timed(work: Callable[[], None]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


@contextmanager
def _worker(url: str, log: Path, pool: str) -> Iterator[None]:
    command = [
        *(sys.executable, "-m", "celery", "-A", "benchmarks.results_app", "worker"),
        *("--pool", pool, "--concurrency", "1", "--loglevel", "INFO", "--hostname", log.stem),
    ]
    with log.open("wb") as file:
        worker = subprocess.Popen(
            command, env=python_environment(**{URL: url}), stdout=file, stderr=file
        )
    try:
        eventually(lambda: b" ready." in log.read_bytes(), 30, f"a worker, see {log}")
        yield
    finally:
        worker.terminate()
        worker.wait(30)


if __name__ == "__main__":
    main()
