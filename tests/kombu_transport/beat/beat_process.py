"""Helper for running `celery beat` processes in tests."""

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

from tests.kombu_transport.beat.beat_app import LINES
from tests.support.celery_app import CONFIGURATION, URL
from tests.support.celery_worker import WORKERS
from tests.support.cluster import ROOT, python_environment
from tests.support.entry_points import python_path


class BeatProcess:
    """A `celery beat` process, started on construction."""

    def __init__(
        self, url: str, folder: Path, name: str, queue: str, schedule: dict[str, Any], **beat: Any
    ) -> None:
        """Start the process. `schedule` sets `beat_schedule` and `beat` sets `raftmq_beat`."""
        self.name = name
        self.log_path = folder / f"beat-{name}.log"
        configuration = {
            "beat_schedule": schedule,
            "task_default_queue": queue,
            "raftmq_beat": {"name": queue, **beat},
        }
        self._environment = python_environment(
            **{URL: url, CONFIGURATION: json.dumps(configuration), LINES: str(folder / "lines")},
            **python_path(folder / "installed"),
        )
        self.start()

    def start(self) -> None:
        words = ("-A", "tests.kombu_transport.beat.beat_app", "beat", "-S", "raftmq")
        with self.log_path.open("ab") as log:
            self.process = WORKERS.start(
                [sys.executable, "-m", "celery", *words, "--loglevel", "INFO"],
                cwd=ROOT,
                env=self._environment,
                output=log,
            )

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def elections_won(self) -> int:
        """Return the number of times this scheduler became active."""
        return self.log().count("beat: active")

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.process.pid, number)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(10)

    def stop(self) -> int:
        """Send SIGTERM and return the exit code."""
        self.process.terminate()
        return self.process.wait(20)

    def end(self) -> None:
        if self.process.poll() is None:
            self.signal(signal.SIGCONT)
            self.kill()
        print(f"--- beat {self.name} ---")
        print("\n".join(self.log().splitlines()[-40:]))
