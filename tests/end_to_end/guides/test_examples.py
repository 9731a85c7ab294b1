"""Runs every example on a real cluster, following the example's own instructions."""

import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from broker.client import Client
from broker.wire.task_ends import PROGRESS_KEY
from tests.support.celery_worker import WORKERS, Worker
from tests.support.cluster import ROOT, Cluster, eventually, python_environment
from tests.support.entry_points import python_path
from tests.support.warm_start import Process

LIMIT_S = 30.0

pytestmark = pytest.mark.slow


def run(cluster: Cluster, *words: str, **more: str) -> str:
    """Run an example with `more` added to its environment, and return its output."""
    done = WORKERS.run(
        [sys.executable, *words],
        cwd=ROOT,
        env=python_environment(RAFTMQ_URL=cluster.url, **more),
        timeout=LIMIT_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def worker_of(
    cluster: Cluster,
    directory: Path,
    example: str,
    *,
    queue: str = "celery",
    pool: str = "prefork",
    concurrency: int = 1,
    **more: str,
) -> Iterator[Worker]:
    """Start an example's worker with `more` added to its environment, and wait for it."""
    with Worker(
        cluster.url,
        directory,
        application=f"examples.{example}.tasks",
        queue=queue,
        pool=pool,
        concurrency=concurrency,
        environment={"RAFTMQ_URL": cluster.url, **more},
    ) as worker:
        worker.wait_ready()
        yield worker


def test_celery_app_example_runs_and_retries_tasks(calm_cluster: Cluster, tmp_path: Path) -> None:
    with worker_of(calm_cluster, tmp_path, "celery_app") as worker:
        assert "11 tasks are on disk" in run(calm_cluster, "-m", "examples.celery_app.send", "10")
        eventually(lambda: "done after 2 retries" in worker.log(), 20, "the fragile task")
        eventually(
            lambda: len(re.findall(r"tasks\.add\[.* succeeded", worker.log())) == 10, 20, "the sums"
        )


def test_resumable_example_survives_restart(calm_cluster: Cluster, tmp_path: Path) -> None:
    with worker_of(calm_cluster, tmp_path, "resumable") as worker, ThreadPoolExecutor() as pool:
        printed = pool.submit(run, calm_cluster, "-m", "examples.resumable.run", "15")
        (id,) = eventually(lambda: re.findall(r"add_up\[(.*)\] rec", worker.log()), 20, "the task")
        with Client(calm_cluster.url) as client:
            eventually(lambda: client.results.get(PROGRESS_KEY + id), 20, "a checkpoint")
        os.killpg(worker.process.pid, signal.SIGINT)
        worker.process.wait(LIMIT_S)
        assert "was interrupted" in worker.log()
        worker.start()
        assert re.search(r"page \d+ of 15\nthe sum is 120", printed.result())


@pytest.fixture
def site(tmp_path: Path) -> Iterator[str]:
    """The URL of a server for the files in `tmp_path`."""
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_async_example_fetches_and_stores_pages(
    calm_cluster: Cluster, tmp_path: Path, site: str
) -> None:
    for module in ("aiosqlite", "fastapi", "httpx"):
        pytest.importorskip(module)
    (tmp_path / "menu").write_text("tea")
    more = {"PAGES_SITE": site, "PAGES_DATABASE": f"sqlite+aiosqlite:///{tmp_path}/pages.sqlite3"}
    with worker_of(
        calm_cluster, tmp_path, "async_tasks", pool="threads", concurrency=100, **more
    ) as worker:
        printed = run(calm_cluster, "-m", "examples.async_tasks.visit", "menu", "wine", **more)
        assert re.fullmatch(r"menu: status 200, 3 bytes\nwine: status 404, \d+ bytes\n", printed)
        assert worker.stop() == 0


def test_kombu_example_publishes_and_consumes(calm_cluster: Cluster) -> None:
    assert "published 5 orders" in run(calm_cluster, "examples/kombu_plain/producer.py", "5")
    consumed = run(calm_cluster, "examples/kombu_plain/consumer.py")
    assert consumed.splitlines() == [*(f"order {n}" for n in range(5)), "no more orders"]


def test_client_api_example_handles_all_orders(calm_cluster: Cluster) -> None:
    printed = run(calm_cluster, "examples/client_api/orders.py")
    assert "rejected: " in printed
    assert "handled all orders; 0 are left" in printed


def test_lock_example_rejects_stale_fencing_token(calm_cluster: Cluster) -> None:
    printed = run(calm_cluster, "examples/locks/fenced.py").splitlines()
    assert printed[0] == "4 threads counted to 40"
    assert "lock lost: lock 'stock/17' with token" in printed[1] and printed[2:] == [
        "stale token rejected"
    ]


def test_election_example_fails_over_to_second_candidate(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    first = subprocess.Popen(
        [sys.executable, "examples/locks/leader.py", "one"],
        cwd=ROOT,
        env=python_environment(RAFTMQ_URL=calm_cluster.url),
        stdout=subprocess.PIPE,
        text=True,
    )
    assert first.stdout is not None
    log = tmp_path / "two.log"
    try:
        printed = [first.stdout.readline() for _ in range(3)]
        with log.open("wb") as file:
            two = WORKERS.start(
                [sys.executable, "examples/locks/leader.py", "two", "2"],
                cwd=ROOT,
                env=python_environment(RAFTMQ_URL=calm_cluster.url),
                output=file,
            )
        # Don't kill the leader earlier, or its lease may expire before the candidate starts.
        eventually(lambda: "two is waiting" in log.read_text(), LIMIT_S, "the second candidate")
    finally:
        first.kill()
        first.communicate(timeout=10)
    assert two.wait(LIMIT_S) == 0, log.read_text()
    assert printed[:2] == ["one is waiting; the leader is None\n", "one is the leader\n"]
    second = log.read_text().splitlines()
    assert second[:2] == ["two is waiting; the leader is one", "two is the leader"]
    assert int(second[2].split()[-1]) > int(printed[2].split()[-1])


def test_cache_example_invalidates_and_memoizes(calm_cluster: Cluster) -> None:
    printed = run(calm_cluster, "examples/cache/prices.py").splitlines()
    assert printed.pop(2).startswith("10000 reads took ")
    assert printed == [
        "the office set 4.2, the shop read 4.2",
        "the office set 4.5, the shop read 4.5",
        "computed once",
        *("creating a label for tea", "tea: 4.5", "tea: 4.5"),
        *("creating a label for tea", "tea: 4.5"),
    ]


def test_dogpile_example_shares_value_across_processes(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    printed = run(calm_cluster, "examples/cache/regions.py", **python_path(tmp_path))
    assert printed.splitlines() == [
        "4 processes computed 1 report",
        "recomputed after invalidation",
    ]


def test_task_cache_example_computes_value_once(calm_cluster: Cluster, tmp_path: Path) -> None:
    with worker_of(calm_cluster, tmp_path, "cache") as worker:
        assert "8 orders" in run(calm_cluster, "-m", "examples.cache.send")

        def orders() -> set[str]:
            return set(re.findall(r"succeeded in .*'(\d) tea for \d+'", worker.log()))

        eventually(lambda: len(orders()) == 8, 20, "all orders")
        assert worker.log().count("looking up tea") == 1


def test_eta_example_schedules_and_revokes_tasks(calm_cluster: Cluster, tmp_path: Path) -> None:
    with worker_of(calm_cluster, tmp_path, "eta") as worker:
        printed = run(calm_cluster, "-m", "examples.eta.schedule")
        assert "is scheduled in queue celery" in printed
        assert "revoked; 0 are left" in printed
        eventually(lambda: "Ada was reminded" in worker.log(), 20, "the task of 7 s")
        assert "Grace" not in worker.log()


def test_priorities_example_runs_tasks_in_priority_order(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    assert "9 tasks are waiting" in run(calm_cluster, "-m", "examples.priorities.send")
    with worker_of(calm_cluster, tmp_path, "priorities", queue="by_priority") as worker:

        def done() -> list[tuple[str, str]]:
            return re.findall(r"succeeded in .*'priority (\d), number (\d)'", worker.log())

        eventually(lambda: len(done()) == 9, 20, "all tasks")
        assert done() == [(p, n) for p in "950" for n in "012"]


def test_dead_letter_example_redrives_failed_tasks(calm_cluster: Cluster, tmp_path: Path) -> None:
    supplier = tmp_path / "supplier"
    more = {"SUPPLIER_FILE": str(supplier)}
    with worker_of(calm_cluster, tmp_path, "dead_letters", queue="supply", **more) as worker:
        assert "3 orders were sent" in run(calm_cluster, "-m", "examples.dead_letters.send")
        eventually(lambda: _ready(calm_cluster, "supply.dead") == 3, 20, "three dead letters")
        supplier.touch()
        redrive = ("queue", "redrive", "supply.dead", "--rate", "100", "--yes")
        run(calm_cluster, "-m", "broker.cli", *redrive, "--url", calm_cluster.url)
        eventually(lambda: len(re.findall(r"order \d is done", worker.log())) == 3, 20, "all done")
        assert _ready(calm_cluster, "supply.dead") == 0


def _ready(cluster: Cluster, queue: str) -> int:
    with Client(cluster.url) as client:
        return client.declare_queue(queue, passive=True).messages


def test_chord_example_sums_results(calm_cluster: Cluster, tmp_path: Path) -> None:
    with worker_of(calm_cluster, tmp_path, "chord"):
        printed = run(calm_cluster, "-m", "examples.chord.run", "20")
        assert "the sum of 20 squares is 2470" in printed


def test_singleton_example_completes_all_tasks(calm_cluster: Cluster, tmp_path: Path) -> None:
    with worker_of(calm_cluster, tmp_path, "singleton") as worker:
        assert "6 bookings" in run(calm_cluster, "-m", "examples.singleton.send")

        def booked() -> set[str]:
            return set(re.findall(r"succeeded in .*'(\w+: \d booked)'", worker.log()))

        eventually(lambda: len(booked()) == 6, 30, "all bookings")
        eventually(lambda: "'the report is ready'" in worker.log(), 20, "the report")


def test_beat_example_fails_over_without_missed_or_duplicate_runs(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    words = ("-m", "celery", "-A", "examples.beat.tasks", "beat", "--loglevel", "INFO")
    environment = python_environment(RAFTMQ_URL=calm_cluster.url, **python_path(tmp_path / "info"))
    beats: list[Process | subprocess.Popen[bytes]] = []
    logs = [tmp_path / "beat-1.log", tmp_path / "beat-2.log"]
    with worker_of(calm_cluster, tmp_path, "beat") as worker:

        def due() -> list[float]:
            found = re.findall(r"succeeded in .*'due at (\S+)'", worker.log())
            return sorted(datetime.fromisoformat(each).timestamp() for each in found)

        try:
            for log in logs:
                with log.open("wb") as file:
                    beats.append(
                        WORKERS.start(
                            [sys.executable, *words], cwd=ROOT, env=environment, output=file
                        )
                    )
                    text = ("beat: active", "beat: on standby")[len(beats) - 1]
                eventually(lambda log=log, text=text: text in log.read_text(), 30, text)  # type: ignore[misc]
            eventually(lambda: len(due()) >= 2, 20, "firings")
            beats[0].kill()
            seen = len(due())
            eventually(lambda: len(due()) >= seen + 4, 30, "firings by the other one")
            times = due()
            steps = [later - time for time, later in itertools.pairwise(times)]
            assert all(abs(step - 1) < 0.01 for step in steps), steps
        finally:
            for beat in beats:
                beat.kill()
                beat.wait(10)
            print("\n".join(log.read_text() for log in logs if log.exists()))


def test_web_producer_example_publishes_orders(calm_cluster: Cluster) -> None:
    with subprocess.Popen(
        [sys.executable, "-m", "examples.web_producer.app", "0"],
        cwd=ROOT,
        env=python_environment(RAFTMQ_URL=calm_cluster.url),
        stdout=subprocess.PIPE,
        text=True,
    ) as service:
        try:
            assert service.stdout is not None
            url = service.stdout.readline().split()[-1]
            assert _post(url + "/orders", b"[1, 2, 3]") == (202, "3 orders are on disk\n")
            assert _ready(calm_cluster, "web_orders") == 3
            assert _post(url + "/orders", b"{}x")[0] == 400
        finally:
            service.kill()


def _post(url: str, body: bytes) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, body, timeout=LIMIT_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_django_tenants_example_runs_each_feature(calm_cluster: Cluster, tmp_path: Path) -> None:
    database = {"TENANTS_DATABASE": str(tmp_path / "db.sqlite3")}
    settings = "examples.django_tenants.settings"
    run(calm_cluster, "-m", "django", "migrate", "--settings", settings, **database)
    with worker_of(calm_cluster, tmp_path, "django_tenants", queue="tenants", **database) as worker:
        printed = run(calm_cluster, "-m", "examples.django_tenants.visit", **database)
        assert "globex: the mail is" in printed and "caviar is sold out" in printed
        assert "globex: globex wrote to support" in printed
        assert re.search(r"due at \S+ (22:00:00\+00|07:00:00\+09):00", printed)
        eventually(lambda: "globex wrote to Ada" in worker.log(), 20, "the mail of Globex")
        eventually(lambda: "acme wrote to reader 0" in worker.log(), 20, "a mail of Acme")
        assert worker.log().count("acme wrote") < 100
        for text in ("daily report for globex", "receipt for cocoa", "globex has sold 3 articles"):
            eventually(lambda text=text: text in worker.log(), 20, text)
        assert len(re.findall(r"send_receipt\S+ received", worker.log())) == 3
        assert worker.log().count("globex has sold") == 1
    with Client(calm_cluster.url) as client:
        client.delete_queue("tenants")


def test_api_limits_example_stays_within_rate_limit(calm_cluster: Cluster, tmp_path: Path) -> None:
    with Client(calm_cluster.url) as client:
        client.set_policy("bank", "^bank$", {"rate-per-key": "5/s", "rate-margin": 10_000})
        with worker_of(calm_cluster, tmp_path, "api_limits", queue="bank"):
            printed = run(calm_cluster, "-m", "examples.api_limits.send")
        client.delete_policy("bank")
    assert "ada: 15 payments" in printed and "grace: 15 payments" in printed
    assert "rejected: 0 over the rate limit, 1 while locked" in printed
