"""Tests for building the message that reruns a failed task."""

import json

import pytest

from broker.client import Content
from broker.protocol import encode_content
from broker.tasks.model.links import read_links
from broker.tasks.model.original_task import ORIGINAL
from broker.tasks.repair.retry_message import build_retry_message, decode_kept_message
from broker.wire.task_ends import KeptMessage

JSON = {"content_type": "application/json", "expiration": "5000", "correlation_id": "old"}
HEADERS = {
    "task": "pay",
    "id": "old",
    "root_id": "root",
    "retries": 3,
    "timelimit": [5, None],
    "eta": "2030-01-31",
    "expires": "2030-02-01",
    "group": "g",
    "group_index": 2,
    "x-key": "ann",
    "x-deduplication-id": "pay-1",
    "x-death": [{}],
}


def test_rerun_drops_fields_specific_to_original_message() -> None:
    in_chord = {"task": "ship", "options": {"task_id": "s", "chord": {"a": 1}, "group_id": "g"}}
    links = {"callbacks": [{"task": "thank"}], "chain": [in_chord], "chord": {"task": "sum"}}
    body = b'[[0.10, 123456789012345678901234567890], {"a": 1e2}, %s]' % json.dumps(links).encode()
    new = build_retry_message(Content(JSON, HEADERS, body), "new")
    assert new.properties == {"content_type": "application/json", "correlation_id": "new"}
    assert {name: value for name, value in new.headers.items() if value is not None} == {
        "raftmq_resumes": "old",
        "task": "pay",
        "id": "new",
        "parent_id": "old",
        "root_id": "root",
        "retries": 0,
        "timelimit": [5, None],
        "x-key": "ann",
        "raftmq_repairs_part": [HEADERS["group"], "old"],
        "raftmq_leads_to": ["new", "old", "g", "s"],
    }
    assert new.body.startswith(b'[[0.10, 123456789012345678901234567890],{"a": 1e2},')
    part = {"raftmq_repairs_part": ["g", "s"], "raftmq_leads_to": ["s", "g"]}
    chain = [{"task": "ship", "options": {"task_id": "s", "headers": part}}]
    assert json.loads(new.body)[2] == {**links, "chain": chain, "chord": None}


def test_series_of_retries_names_its_first_task_unless_the_header_was_copied() -> None:
    first = build_retry_message(Content(JSON, HEADERS, b"[[], {}, {}]"), "second")
    _, retried_ms, _ = first.headers[ORIGINAL]
    assert build_retry_message(first, "third").headers[ORIGINAL] == ["old", retried_ms, "third"]
    child = Content(JSON, {**first.headers, "id": "child"}, first.body)
    assert build_retry_message(child, "third").headers[ORIGINAL][0] == "child"


@pytest.mark.parametrize("body", [b"x\x9c\xff", b"[[NaN], {}]", b"{}", b""])
def test_body_that_is_not_plain_json_is_unchanged(body: bytes) -> None:
    assert build_retry_message(Content(JSON, HEADERS, body), "new").body == body


@pytest.mark.parametrize("payload", [b"\xc1", encode_content(Content(JSON, {}, b"{}"))])
def test_rerun_requires_task_protocol_2(payload: bytes) -> None:
    assert decode_kept_message(KeptMessage("", "celery", 0, payload)) is None


def test_numbers_in_nested_steps_keep_their_digits():
    step = b'{"subtask_type":"group","kwargs":{"tasks":[{"args":[0.10,123456789012345678901234]}]}}'
    body = b'[[],{},{"chain":[%s],"chord":null}]' % step
    assert build_retry_message(Content(JSON, HEADERS, body), "new").body == body


def test_retry_of_an_inner_chords_body_belongs_to_the_enclosing_chord() -> None:
    last = {"task": "ship", "options": {"task_id": "s", "chord": {"a": 1}, "group_id": "outer"}}
    body = json.dumps([[], {}, {"chain": [last]}]).encode()
    new = build_retry_message(Content(JSON, {**HEADERS, "group": "inner"}, body), "new")
    assert read_links(new.headers, new.body).chord == "outer"
