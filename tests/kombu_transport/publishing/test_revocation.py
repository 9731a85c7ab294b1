"""Tests of extracting revoked task ids from the control messages that Celery sends."""

import copy
import uuid
from datetime import datetime
from decimal import Decimal
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError
from kombu.transport import memory
from msgspec import to_builtins

from broker.protocol import Content
from broker.testing.celery_worker import running_worker
from kombu_transport.message import to_content
from kombu_transport.publishing.revocation import is_control, revoked_tasks


class Recorder(memory.Transport):  # type: ignore[misc]
    """Kombu's in-memory transport, modified to build messages in RaftMQ's format."""

    class Channel(memory.Channel):  # type: ignore[misc]
        def prepare_message(self, *args: Any, **kwargs: Any) -> Content:
            return to_content(*args, **kwargs)

        def basic_publish(self, message: Content, exchange: str, **_: Any) -> None:
            if is_control(exchange):
                found.extend(revoked_tasks(message))


found: list[str] = []


def sent(command: str, *args: Any, serializer: str = "json", **kwargs: Any) -> list[str]:
    """Call `app.control.<command>(...)` and return the revoked ids found in its message."""
    found.clear()
    with Celery("tests", set_as_current=False, broker="memory://localhost") as app:
        app.conf.update(task_serializer=serializer, broker_transport=Recorder)
        getattr(app.control, command)(*args, **kwargs)
    return list(found)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_task_ids_are_extracted_from_revoke_command_with_one_id_or_list(serializer: str) -> None:
    assert sent("revoke", "t1", serializer=serializer) == ["t1"]
    assert sent("revoke", ["t1", "t2"], serializer=serializer) == ["t1", "t2"]


def test_task_ids_are_extracted_from_terminate_command() -> None:
    assert sent("revoke", "t1", terminate=True, signal="SIGKILL") == ["t1"]
    assert sent("terminate", "t1") == ["t1"]
    assert sent("broadcast", "terminate", arguments={"signal": "TERM", "task_id": ["t1"]}) == ["t1"]


def test_revoke_addressed_to_specific_workers_is_ignored() -> None:
    assert sent("revoke", "t1", destination=["w1@host"]) == []
    assert sent("broadcast", "revoke", {"task_id": "t1"}, pattern="w*", matcher="glob") == []


def test_other_commands_revoke_nothing() -> None:
    assert sent("rate_limit", "add", "1/s") == []
    assert sent("broadcast", "query_task", arguments={"ids": ["t1"]}) == []
    assert sent("revoke_by_stamped_headers", {"customer": "7"}) == []


@pytest.mark.parametrize("named", [None, "", 7, [7, None, ""], {}])
def test_invalid_task_ids_are_ignored(named: Any) -> None:
    assert sent("broadcast", "revoke", {"task_id": named}) == []


@pytest.mark.parametrize(
    ("body", "kind"),
    [
        (b"{", "application/json"),
        (b"[1]", "application/json"),
        (b'{"method": "revoke", "arguments": 3}', "application/json"),
        (b"raw", None),
        (b"raw", "application/unheard-of"),
        (b"\xff\xfe", "application/json"),
        (b"rubbish", "application/x-python-serialize"),
    ],
)
def test_undecodable_control_message_revokes_nothing(body: bytes, kind: str | None) -> None:
    assert (
        revoked_tasks(Content({"content_type": kind, "content_encoding": "utf-8"}, {}, body)) == []
    )


@pytest.mark.parametrize(
    ("exchange", "control"),
    [
        ("celery.pidbox", True),
        ("my.app.pidbox", True),
        ("reply.celery.pidbox", False),
        ("", False),
        ("celery", False),
        ("pidbox", False),
    ],
)
def test_is_control_matches_only_pidbox_exchanges(exchange: str, control: bool) -> None:
    assert is_control(exchange) == control


@pytest.mark.slow
@pytest.mark.parametrize("stamp", [uuid.UUID(int=2), Decimal("1.50"), datetime(2027, 1, 4, 12)])
@pytest.mark.parametrize("is_from_old_producer", [False, True])
def test_typed_stamp_can_be_revoked(single, monkeypatch, stamp, is_from_old_producer):
    stamps = {}
    for module in ("state", "request"):
        monkeypatch.setattr(f"celery.worker.{module}.revoked_stamps", stamps)
    with Celery(broker=single.url, backend=single.url, set_as_current=False) as app:
        call = app.task(copy.copy, name="copy", shared=False).s(1)
        with running_worker(app):
            assert app.control.revoke_by_stamped_headers({"order": stamp}, reply=True, limit=1)
            with pytest.raises(TaskRevokedError):
                call.stamp(order=to_builtins(stamp) if is_from_old_producer else stamp).delay().get(
                    30
                )
