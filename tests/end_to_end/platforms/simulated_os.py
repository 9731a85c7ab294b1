"""Runs Python with a simulated Windows or macOS, by hiding the APIs that those systems lack."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.celery_app import CONFIGURATION, URL
from tests.support.cluster import ROOT, die_with_parent, python_environment

LIMIT_S = 60.0
_FOLDER = Path(__file__).parent
_SENDS = """
import sys
from tests.support.celery_app import add

for sent in [add.apply_async((2, 3), queue=queue) for queue in sys.argv[1:]]:
    print(sent.get(timeout=45))
"""


def environment(system: str, **more: str) -> dict[str, str]:
    """Return an environment that simulates `windows` or `mac`, also in child processes."""
    return python_environment(PYTHONPATH=f"{_FOLDER / system}:{ROOT}", **more)


def run(system: str, *words: object, **more: str) -> subprocess.CompletedProcess[str]:
    """Run `python <words>` on the simulated system and wait for it to exit."""
    return subprocess.run(
        [sys.executable, *map(str, words)],
        env=environment(system, **more),
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )


@contextmanager
def started(system: str, log: Path, *words: object, **more: str) -> Iterator[subprocess.Popen[str]]:
    """Run `python <words>` on the simulated system for the duration of the block."""
    with log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, *map(str, words)],
            env=environment(system, **more),
            stdout=output,
            stderr=output,
            text=True,
            preexec_fn=die_with_parent,
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def assert_workers_run_tasks(system: str, folder: Path, url: str, *pools: str) -> None:
    """Assert that workers on the simulated system run a client's tasks and exit cleanly."""
    told = {URL: url, CONFIGURATION: json.dumps({"result_backend": url})}
    with ExitStack() as stack:
        workers = {}
        for pool in pools:
            options = ("--pool", pool, "--queues", pool, "-n", pool, "-c", "1", "-l", "INFO")
            words = ("-m", "celery", "-A", "tests.support.celery_app", "worker", *options)
            log = folder / f"{pool}.log"
            workers[log] = stack.enter_context(started(system, log, *words, **told))
        sender = run(system, "-c", _SENDS, *pools, **told)
        logs = "\n".join(log.read_text() for log in workers)
        assert sender.stdout == "5\n" * len(pools), f"{sender.stderr}\n{logs}"
        for worker in workers.values():
            worker.terminate()
        for log, worker in workers.items():
            assert worker.wait(LIMIT_S) == 0, log.read_text()
