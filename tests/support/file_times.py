"""Records how long each test file takes, including its fixtures, if TEST_TIMES names a file."""

from collections import Counter
from pathlib import Path

import pytest


class FileTimes:
    """A plugin that appends one line per test file: seconds, tests, suite and path."""

    def __init__(self, path: Path, suite: str) -> None:
        self._path, self._suite = path, suite or "-"
        self._seconds: Counter[str] = Counter()
        self._tests: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.fspath] += report.duration
        self._tests[report.fspath] += report.when == "call"

    def pytest_sessionfinish(self) -> None:
        with self._path.open("a") as file:
            for name, seconds in self._seconds.most_common():
                file.write(f"{seconds:.1f}\t{self._tests[name]}\t{self._suite}\t{name}\n")
