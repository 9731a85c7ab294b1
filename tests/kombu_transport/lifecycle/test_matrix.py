"""Tests that every cell of the conformance matrix satisfies the same invariants.

`make test` runs a few cells, and `make test-integration` a pairwise cover. `make matrix-triples`
covers every three values, and `make matrix` runs all cells. CELLS selects those with some values.
"""

import json
import multiprocessing
import os
from contextlib import ExitStack, contextmanager

import pytest

from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.kombu_transport.lifecycle.expected import expected_for
from tests.kombu_transport.lifecycle.matrix import (
    DIMENSIONS,
    Cell,
    Setup,
    all_cells,
    cover,
)
from tests.kombu_transport.lifecycle.nested import BODIES_OF_FAILED_CHORDS

pytestmark = pytest.mark.slow

VALUE = 21
STORED_AS = {"lost": "FAILURE", "rejected": "FAILURE", "merged": "SUCCESS"}
"""Stored state for each status that Celery lacks. Interfaces that read results show this."""


def selected_cells():
    if "MATRIX_CELLS" not in os.environ:
        return cover(2)
    wanted = set(os.environ["MATRIX_CELLS"].split())
    unknown = wanted.difference(*DIMENSIONS.values())
    assert not unknown, f"CELLS has unknown values {unknown}; the dimensions are {DIMENSIONS}"
    allowed = [wanted.intersection(values) or values for values in DIMENSIONS.values()]
    return [
        # Cells that share a worker run in the same process.
        pytest.param(cell, marks=pytest.mark.xdist_group("-".join(cell.setup)))
        for cell in (cover(3) if os.environ.get("MATRIX_TRIPLES") else all_cells())
        if all(map(lambda a, b: a in b, cell, allowed))
    ]


def serve_cells(connection, settings, *arguments):
    os.environ["LIFECYCLE_SETTINGS"] = json.dumps(settings)
    from tests.kombu_transport.lifecycle.caller import serve

    serve(connection, settings, *arguments)


@contextmanager
def running_caller(backend, cluster, folder):
    context = multiprocessing.get_context("spawn")
    with backend_settings(backend, cluster.url, folder) as settings:
        near, far = context.Pipe()
        arguments = (far, settings, cluster.nodes[0].http_url, folder)
        process = context.Process(target=serve_cells, args=arguments)
        process.start()
        far.close()
        try:
            yield near
        finally:
            near.close()
            process.join()


@pytest.fixture(scope="module")
def observe(single, tmp_path_factory):
    """A function that runs a cell. Adjacent cells share their backend, caller and worker."""
    callers = {}
    with ExitStack() as stack:

        def run(cell):
            if cell.backend not in callers:
                stack.close()
                callers.clear()
                caller = running_caller(cell.backend, single, tmp_path_factory.mktemp("cells"))
                callers[cell.backend] = stack.enter_context(caller)
            connection = callers.pop(cell.backend)  # after an error, the next cell starts again
            connection.send(cell)
            observed = connection.recv()
            callers[cell.backend] = connection
            return observed

        yield run


@pytest.mark.smoke
@pytest.mark.parametrize(
    "cell",
    [
        Cell("raftmq", "solo", "cli", "exception", "early", "chain"),
        Cell("raftmq", "prefork", "cli", "process_killed", "late", "chord"),
        Cell("raftmq", "prefork", "cli", "worker_killed", "early", "chain_in_chord"),
    ],
    ids=str,
)
def test_failed_and_crashed_tasks_reach_final_state(observe, cell):
    check_cell(observe, cell)


@pytest.mark.parametrize("cell", selected_cells(), ids=str)
def test_matrix_cell_satisfies_task_lifecycle_invariants(observe, cell):
    check_cell(observe, cell)


def check_cell(observe, cell):
    expected, observed = expected_for(cell), observe(cell)
    print(observed.pop("log"), observed, sep="\n")
    assert observed["problems"] == []

    continues = int(expected.state == "SUCCESS")
    events = {"run": expected.runs, "errback": expected.errbacks}
    value = expected.error or (VALUE if continues else None)
    results = {"task": (expected.state, value)}
    if "chain" in cell.position:
        events["next"], results["next"] = continues, results["task"]
    if "chord" in cell.position:
        events["body"] = continues
        by_state = {"SUCCESS": ("SUCCESS", [1, VALUE]), "PENDING": ("PENDING", None)}
        results["body"] = by_state.get(expected.state, ("FAILURE", "ChordError"))
        body_state = results["body"][0]
        assert observed["body history"] == ([] if body_state == "PENDING" else [body_state.lower()])
    assert observed["events"] == events
    assert observed.get("results") == (None if cell.backend == "none" else results)
    assert observed["history"] == expected.history
    if cell.outcome == "worker_killed":
        assert any("lost" in text for text in observed["timeline"])

    status = expected.status
    stored = STORED_AS.get(status, status.upper())
    assert observed["interfaces"] == {
        "task_state": status.upper() if cell.backend == "none" else stored,
        "task show": stored if cell.backend == "raftmq" else status.upper(),
        "http": stored if cell.backend == "raftmq" else status.upper(),
        "timeline": status,
    }


@pytest.mark.parametrize("backend", ["django", "redis", "raftmq"])
def test_failure_reaches_unsent_tasks_of_nested_workflows(observe, backend):
    observed = observe(Setup(backend, "solo", "cli"))
    print(observed["log"])
    assert observed["states"] == dict.fromkeys(observed["states"], "FAILURE")
    assert {name: events for name, events in observed["events"].items() if events} == {
        name: ["errback"] for name in BODIES_OF_FAILED_CHORDS
    }
