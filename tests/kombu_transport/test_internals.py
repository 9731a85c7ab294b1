"""Tests that `FEATURES` is complete, and that a missing target affects only its own features."""

import ast
import json
import re
import subprocess
import sys
from importlib.util import find_spec

import pytest

from broker.health.missing_features import FEATURES_MAX
from kombu_transport.beat import RaftMQScheduler
from kombu_transport.channel import Channel
from kombu_transport.internals import FEATURES, TRACKING
from kombu_transport.message import Message
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.results.consumer import ResultConsumer
from kombu_transport.transport import Transport
from kombu_transport.worker.execution.consumer import TaskConsumer
from kombu_transport.worker.execution.request import TrackedRequest
from tests.kombu_transport.patch_tables import TABLES, patches_in
from tests.support.cluster import ROOT, python_environment

pytestmark = pytest.mark.slow

FOREIGN = re.compile(r"(celery|kombu|billiard|django)\b")
PRIVATE = re.compile(r"_(?!raftmq)[a-z]\w*")
PUBLIC = {
    *("_asdict", "_replace", "_fields", "_make", "_current_frames", "_exit"),
    *("_meta", "_default_manager"),
}
"""Documented names of Python and Django."""
PYTHON = {
    *("_asyncio_awaited_by", "_callbacks", "_get_running_loop", "_getframe"),
    *("_adjust_thread_count", "_max_workers", "_shutdown", "_shutdown_lock"),
}
"""Private names of asyncio and its executors, on which the tests of async tasks depend."""
TARGETS = [target for each in FEATURES for target in (*each.patches, *each.names, *each.unchecked)]
LISTED = {re.split(r"[.:]", target)[-1] for target in TARGETS}


def parse(*patterns):
    paths = sorted(path for pattern in patterns for path in ROOT.glob(pattern))
    return {path: list(ast.walk(ast.parse(path.read_text()))) for path in paths}


@pytest.fixture(scope="module")
def source():
    return parse("kombu_transport/**/*.py", "broker/testing/*.py", "raftmq/**/*.py")


def defined_names(nodes):
    for node in nodes:
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name
            case ast.Name(id=name, ctx=ast.Store()):
                yield name


def used_names(nodes):
    for node in nodes:
        match node:
            case ast.Attribute(attr=name):
                yield name
            case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, name, *_]):
                yield str(getattr(name, "value", ""))


def foreign_imports(nodes):
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and FOREIGN.match(node.module):
            yield from ((node.module, each) for each in node.names)


def test_every_patch_is_listed_once():
    patched = [patch.target for table in TABLES for patch in patches_in(table)]
    assert sorted(patched) == sorted(target for each in FEATURES for target in each.patches)
    assert len(set(patched)) == len(patched)
    in_canvas = [each.replace(":_", ":") for each in patched if "canvas" in each]
    assert len(set(in_canvas)) == len(in_canvas)  # `chord` is an alias of `_chord`
    assert len({each.name for each in FEATURES}) == len(FEATURES) <= FEATURES_MAX


def test_every_private_name_is_listed(source):
    every = (*source.values(), *parse("broker/client/**/*.py", "broker/errors.py").values())
    known = {name for nodes in every for name in defined_names(nodes)} | PUBLIC | PYTHON | LISTED
    unlisted = {
        f"{path.name}: {name}"
        for path, nodes in source.items()
        for name in used_names(nodes)
        if PRIVATE.fullmatch(name) and name not in known
    }
    assert not unlisted


def test_every_private_import_is_listed(source):
    imported = {
        f"{m}:{each.name}" for nodes in source.values() for m, each in foreign_imports(nodes)
    }
    private = {each for each in imported if re.search(r"[.:]_[a-z]", each)}
    assert private - set(TARGETS) == {"celery:_state"}  # for its `_task_stack`


def test_every_private_override_is_listed():
    kinds = (TrackedRequest, TaskConsumer, Message, Channel, Transport)
    overridden = {
        name
        for kind in (*kinds, RaftMQBackend, ResultConsumer, RaftMQScheduler)
        for base in kind.__mro__
        for name in vars(kind).keys() & vars(base).keys()
        if FOREIGN.match(base.__module__) and PRIVATE.fullmatch(name)
    }
    assert overridden and not overridden - LISTED


def test_request_class_adds_no_name_that_a_subclass_could_use():
    names = {name for name in vars(TrackedRequest) if not name.startswith("__")}
    overrides_in_later_versions = {"_success_was_stored", "_retry_worker_lost"}
    assert names - set(dir(TrackedRequest.__base__)) <= overrides_in_later_versions


def test_every_assignment_to_foreign_class_is_listed(source):
    assigned = {
        ast.unparse(node)
        for nodes in source.values()
        for classes in [{each.asname or each.name for _, each in foreign_imports(nodes)}]
        for node in nodes
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if ast.unparse(node.value) in classes and ast.unparse(node)[0].isupper()
    }
    assert assigned and not assigned - {target.partition(":")[2] for target in TARGETS}


def needs(feature, target):
    own = target in (*feature.patches, *feature.names)
    return own or (feature.requires is not None and needs(feature.requires, target))


@pytest.mark.skipif(not find_spec("flower"), reason="needs Flower")
def test_missing_target_turns_off_only_its_features():
    command = [sys.executable, "-m", "tests.kombu_transport.without_target"]
    outcomes = json.loads(subprocess.check_output(command, env=python_environment(), cwd=ROOT))
    whole = outcomes.pop("")
    assert whole["reported"] == {}
    assert set(whole["patched"]) >= {target for each in FEATURES for target in each.patches}
    for target, outcome in outcomes.items():
        assert "error" not in outcome, (target, outcome)
        off = {patch for each in FEATURES if needs(each, target) for patch in each.patches}
        # Two targets can be one inherited method, and are then both reported.
        named = {feature: target in names for feature, names in outcome["reported"].items()}
        assert {**outcome, "reported": named} == {
            "reported": {each.name: True for each in FEATURES if needs(each, target)},
            "patched": [each for each in whole["patched"] if each not in off],
            "is_tracking": not needs(TRACKING, target),
        }, target
