"""A pytest plugin that deletes temporary directories as soon as their tests have passed.

A directory belongs to the fixture that created it. One created during a test belongs to the module,
because a shared fixture may create it on demand. A directory is kept if a test fails between its
creation and the end of its owner.

Pytest's own `tmp_path_retention_policy` keeps the directories of shared fixtures until the end of
the run, and deletes that of a test whose setup or teardown has failed.
"""

import shutil
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest


class DirectoryCleanup:
    def __init__(self) -> None:
        self._created: list[Path] = []  #: by the fixture that is being set up, or else the module
        self._released: list[Path] = []  #: their owners have ended
        self._deletable: set[Path] = set()  #: no test has failed since their creation
        self._emptied: list[Path] = []

    def _track(self, factory: pytest.TempPathFactory) -> None:
        create = factory.mktemp

        def mktemp(basename: str, numbered: bool = True) -> Path:
            path = create(basename, numbered)
            self._created.append(path)
            self._deletable.add(path)
            return path

        factory.mktemp = mktemp

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, Any, Any]:
        outer, own = self._created, []
        self._created = own
        request.addfinalizer(lambda: self._released.extend(own))
        try:
            value = yield
        finally:
            self._created = outer
        if request.fixturename == "tmp_path_factory":
            self._track(value)
        return value

    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        if nextitem is None or nextitem.path != item.path:
            self._released += self._created
            self._created.clear()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._deletable.clear()
        if report.when != "teardown":
            return
        for path in self._deletable.intersection(self._released):
            shutil.rmtree(path, ignore_errors=True)
            # Otherwise another test would get this path, under which Python and LMDB cache state.
            path.mkdir(exist_ok=True)
            self._emptied.append(path)
        self._released.clear()

    def pytest_sessionfinish(self) -> None:
        for path in self._emptied:
            shutil.rmtree(path, ignore_errors=True)
