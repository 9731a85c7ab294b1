"""Tests that a workflow has one digest in every worker, and that different ones have others."""

import copy
import subprocess
import sys
from collections import OrderedDict
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID, uuid4

import pytest
from celery import chord, group, signature
from celery.canvas import StampingVisitor
from kombu.utils import json

from kombu_transport.publishing.digests import digest_of, digest_of_built
from tests.support.cluster import python_environment

WORDS = {"red", "green", "blue", "white", "black"}
PAYLOAD = {"user": 1, "action": {"z": 1, "a": 2}}


class Tracing(StampingVisitor):
    def on_signature(self, sig, **headers):
        return {"trace": uuid4().hex}


def task(*args, **kwargs):
    return signature("part", args, kwargs)


def stamped(visitor=None, **stamps):
    parts = group(task(number) for number in range(2))
    parts.stamp(visitor, **stamps)
    return parts


def with_cycle():
    node = SimpleNamespace(tags=WORDS)
    node.parent = node
    return node


RECEIVED = {
    "set": lambda: task(WORDS),
    "nested sets": lambda: task({frozenset(WORDS - {each}) for each in WORDS}),
    "set in an object": lambda: task(SimpleNamespace(tags=WORDS)),
    "set in a cycle": lambda: task(with_cycle()),
    "set as a key": lambda: task({frozenset(WORDS): 1}),
}
BUILT = {
    **RECEIVED,
    "stamps": lambda: stamped(**dict.fromkeys(WORDS, 1)),
    "random stamps": lambda: stamped(Tracing()),
    "stamped callback": lambda: task().set(link=[stamped(**dict.fromkeys(WORDS, 1))]),
    "dictionary": lambda: task(dict.fromkeys(WORDS), sizes=[{(each, 1): 1 for each in WORDS}]),
    "address": lambda: task().set(argsrepr=repr([object() for _ in WORDS]), reply_to=uuid4().hex),
    "times": lambda: task().set(eta=datetime.now(UTC), expires=datetime.now(UTC)),
    "fencing token": lambda: task().set(headers={"fencing_token": uuid4().int}),
}


def all_digests():
    received = {f"received {name}": digest_of(build()) for name, build in RECEIVED.items()}
    return received | {name: digest_of_built(build(), ()) for name, build in BUILT.items()}


@pytest.mark.slow
def test_digests_do_not_depend_on_the_process():
    program = f"import json, {__name__} as t; print(json.dumps(t.all_digests()))"
    first, second = (
        json.loads(
            subprocess.check_output(
                [sys.executable, "-c", program], env=python_environment(PYTHONHASHSEED=seed)
            )
        )
        for seed in "12"
    )
    assert first == second


ORDINARY = {
    "task": (task(1, "é", b"\xff", to="b", cc="a").set(queue="q", countdown=5), "5c6fa04d2760"),
    "types": (task(UUID(int=1), Decimal(1), datetime(2020, 1, 1, tzinfo=UTC)), "9263cfabbeaa"),
    "received dictionary": (task(PAYLOAD, rest=PAYLOAD["action"]), "7392e80c79c6"),
    "headers": (task().set(headers={"b": 1, "a": 2}, link=[task()], expires=9), "18ec8f44eee8"),
    "workflow": (task() | chord([task(1), task(2) | task(3)], task()), "79a001ccaa76"),
}


@pytest.mark.parametrize(("workflow", "released"), ORDINARY.values(), ids=ORDINARY)
def test_ordinary_workflow_has_its_digest_of_0_5_0(workflow, released):
    assert digest_of_built(workflow, ((), {"payload": PAYLOAD})) == digest_of(workflow)
    assert digest_of(workflow).startswith(released)


def test_received_stamps_and_dictionaries_have_their_digest_of_0_5_0():
    workflow = task({"b": 1, "a": 2}).set(stamped_headers=["b", "a"], b=1, a=2, reply_to="x")
    assert digest_of([workflow]) == "58579550e4d735802e9e1dafd9c2f172"


def test_equal_objects_have_one_digest():
    """The finalizer copies a task's successors, which turns signatures into dictionaries."""
    shared = [1]
    workflow = [task(SimpleNamespace(a=shared, b=shared))]
    assert digest_of(workflow) == digest_of(copy.deepcopy(workflow))
    assert digest_of(workflow) == digest_of([task(SimpleNamespace(a=[1], b=[1]))])


def test_different_work_has_different_digests():
    workflows = [
        *(task(each) for each in (WORDS, WORDS - {"red"}, sorted(WORDS), {"a": 1}, {"a": 2})),
        *(task(SimpleNamespace(tags=each)) for each in (WORDS, WORDS - {"red"})),
        *(task({(each, 1): 1}) for each in "ab"),
        *(task(OrderedDict.fromkeys(each)) for each in ("ab", "ba")),
        *(task({"eta": datetime(year, 1, 1, tzinfo=UTC)}) for year in (2020, 2021)),
        *(group(map(task, each)) for each in ("ab", "ba")),
        *(task().set(task_id=each) for each in "ab"),
        *(task().set(queue=each) for each in "ab"),
    ]
    assert len({digest_of_built(each, ()) for each in workflows}) == len(workflows)


def test_workflow_that_cannot_be_serialized_matches_no_other():
    endless = []
    endless.append(endless)
    for workflow in (task(lambda: 1), task(endless)):
        assert digest_of(workflow) != digest_of(workflow)
        assert digest_of_built(workflow, ()) != digest_of_built(workflow, ())
