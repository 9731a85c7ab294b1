"""Tests which runs pay for a claim on their outcome."""

from types import SimpleNamespace

import pytest
from celery.app.task import Context

from kombu_transport.message import RUN_PROPERTY
from kombu_transport.worker.outcome.claims import is_guarded


def step(**options):
    return {"task": "step", "kwargs": {}, "options": {"task_id": "id", **options}}


def nested(kind, member, **options):
    inner = {"body": member} if kind == "chord" else {"tasks": [member]}
    return {**step(**options), "subtask_type": kind, "kwargs": inner}


BODY = step(link_error=[step()])


@pytest.mark.parametrize(
    ("links", "counts_parts_once", "expected"),
    [
        ({}, True, False),
        ({"errbacks": [step()]}, True, False),
        ({"chain": [step()]}, True, False),
        ({"chain": [step()], "errbacks": [step()]}, True, True),
        ({"callbacks": [step()], "errbacks": [step()]}, True, True),
        ({"chord": BODY}, True, False),
        ({"chord": BODY}, False, True),
        ({"chain": [step(chord=BODY)]}, True, True),
        ({"chain": [step(chord=step(chord=BODY))]}, True, True),
        ({"chain": [step(chord=step(chain=[BODY]))]}, True, False),
        ({"chord": nested("group", BODY)}, False, True),
        ({"chord": nested("group", nested("chord", BODY))}, False, True),
        ({"chord": nested("group", nested("chain", step(), link_error=[step()]))}, False, True),
        ({"chord": nested("group", nested("chain", BODY))}, False, False),
        ({"chord": nested("chain", BODY)}, False, False),
        ({"chain": 7}, True, False),
        ({"chord": {"task": "without options"}}, False, False),
    ],
)
def test_only_runs_with_errbacks_and_successors_are_guarded(links, counts_parts_once, expected):
    backend = SimpleNamespace(counts_parts_once=counts_parts_once, on_chord_part_return=None)
    task = SimpleNamespace(backend=backend)
    context = Context(links, properties={RUN_PROPERTY: (1, 1)}, fencing_token=1)
    assert is_guarded(task, context) is expected
