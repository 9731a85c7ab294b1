"""Runs `checks.py` on each kind of database, in a subprocess because it configures Django."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kombu_transport.lifecycle.backends import postgresql
from tests.kombu_transport.outbox.databases import (
    DATABASES,
    create_databases,
    pgbouncer,
    sqlite_databases,
)
from tests.support.cluster import ROOT, die_with_parent, python_environment
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

POOLS = {"sqlite": "gevent", "postgresql": "prefork", "pgbouncer": "threads"}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with postgresql(tmp_path_factory.mktemp("postgresql")) as server:
        yield server


@pytest.fixture(params=POOLS)
def kind(request):
    return request.param


@pytest.fixture
def run_checks(request, kind, tmp_path):
    """A function that runs pytest on the checks, with empty databases."""
    with ExitStack() as stack:
        if kind == "sqlite":
            databases = sqlite_databases(tmp_path)
        else:
            server = request.getfixturevalue("server")
            if kind == "pgbouncer":
                server = {**server, "PORT": stack.enter_context(pgbouncer(server, tmp_path))}
            databases = create_databases(server, tmp_path.name.lower())

        def run(selection, timeout_s, **variables):
            if kind != "sqlite":
                selection = f"({selection}) and not TestAnyDatabase"
            variables |= {DATABASES: json.dumps(databases), "OUTBOX_POOL": POOLS[kind]}
            command = [sys.executable, "-m", "pytest", Path(__file__).with_name("checks.py")]
            command += ["-q", "--tb=short", "-k", selection, "--basetemp", tmp_path / "checks"]
            command += ["-p", "no:cacheprovider", f"--timeout={timeout_s}"]
            environment = python_environment(**variables)
            # The caller may test another version of Celery.
            environment["PYTHONPATH"] = os.pathsep.join(sys.path)
            done = subprocess.run(command, cwd=ROOT, env=environment, preexec_fn=die_with_parent)
            assert done.returncode == 0, "a check failed; see the captured output"

        yield run


@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["sqlite"])
def test_outbox_queues_only_committed_tasks(run_checks):
    run_checks("at_commit or savepoint_rollback", 90)


def test_outbox_passes_checks(run_checks, kind):
    # An outage takes as long as all other checks, so the long suite has it for the other kinds.
    run_checks("test" if kind == "postgresql" else "not outage", 90)


@pytest.mark.parametrize("transactions", long_cases([10_000]))
def test_outbox_survives_many_transactions_and_outage(run_checks, transactions):
    run_checks("third or outage", 1500, OUTBOX_TRANSACTIONS=str(transactions))


@pytest.mark.parametrize("seconds", long_cases([600]))
@pytest.mark.parametrize("kind", ["postgresql"])
def test_outbox_survives_long_downtime(run_checks, seconds):
    run_checks("downtime", seconds + 300, OUTBOX_OUTAGE_S=str(seconds))
