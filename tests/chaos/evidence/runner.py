"""Runs one workload in a separate process, and reports its outcome."""

import contextlib
import multiprocessing
import shutil
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.chaos.evidence.page import duration
from tests.chaos.evidence.workloads import WORKLOADS, Results


def run_in_process(name: str, seconds: float, seed: int) -> Results:
    """Run a workload in its own process, because it changes Celery's global state."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(run_workload, name, seconds, seed).result()


def run_workload(name: str, seconds: float, seed: int) -> Results:
    """Run one workload, and keep its logs if it finds a violation or cannot finish."""
    folder = Path(tempfile.mkdtemp(prefix="raftmq-evidence-"))
    with (
        (folder / "output").open("w") as output,
        contextlib.redirect_stdout(output),
        contextlib.redirect_stderr(output),
    ):
        try:
            found = WORKLOADS[name](folder / "run", seconds, seed)
        except Exception as error:  # noqa: BLE001  for example, the cluster did not recover
            traceback.print_exc(file=output)
            found = Results(violations=[f"{name} did not finish: {error!r}"], seeds=[seed])
    print(f"{name}, seed {seed}: {duration(found.seconds)}, {found.checked:,} checked", flush=True)
    for violation in found.violations:
        print(f"  {violation}", flush=True)
    if found.violations:
        print(f"  logs: {folder}", flush=True)
    else:
        shutil.rmtree(folder)
    return found
