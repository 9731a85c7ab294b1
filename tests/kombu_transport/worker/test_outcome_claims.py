"""Tests which runs pay for a claim on their outcome."""

from types import SimpleNamespace

import pytest
from celery.app.task import Context

from kombu_transport.message import RUN_PROPERTY
from kombu_transport.worker.outcome_claims import is_contestable


def step(**options):
    return {"task": "step", "kwargs": {}, "options": {"task_id": "id", **options}}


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
        ({"chain": 7}, True, False),
        ({"chord": {"task": "without options"}}, False, False),
    ],
)
def test_only_runs_with_errbacks_and_successors_are_contestable(links, counts_parts_once, expected):
    task = SimpleNamespace(backend=SimpleNamespace(counts_parts_once=counts_parts_once))
    context = Context(links, properties={RUN_PROPERTY: (1, 1)}, fencing_token=1)
    assert is_contestable(task, context) is expected
