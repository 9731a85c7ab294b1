"""Tests for log formatting, including that untrusted input cannot forge or flood lines."""

import asyncio
import json
import logging
import sys
from urllib.parse import quote

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from broker.http.app import application, start_web
from broker.server.audit_writer import AuditWriter
from broker.server.log_format import (
    LINES_PER_SECOND,
    MESSAGE_MAX,
    SESSIONS,
    JsonFormatter,
    LineFormatter,
    RateLimitedLog,
)
from broker.text.formatting import excerpt
from broker.wire.access import AuditRecord
from broker.wire.peers import PeerFrame, encode_peer_frame
from tests.broker.http.fake_engine import View
from tests.broker.three_nodes import ThreeNodes
from tests.support.ports import free_port

FORGED = "a\n2026-12-21 13:00:00 ERROR raftmq.node: forged\x1b[2J\u2028"


def test_excerpt_is_truncated_and_escaped() -> None:
    assert excerpt("n1") == "n1"
    assert excerpt("a\nb\x1b\u2028\u00e9'") == "a\\nb\\x1b\\u2028\u00e9'"
    assert excerpt("x" * 65) == "x" * 64 + "..."


def test_log_record_is_one_line_with_indented_traceback() -> None:
    formatter = LineFormatter("%(levelname)s %(message)s")
    try:
        raise ValueError(FORGED)
    except ValueError:
        record = logging.LogRecord("x", logging.ERROR, "", 0, "%s", (FORGED,), sys.exc_info())
    first, *traceback = formatter.format(record).splitlines()
    assert first.startswith("ERROR a\\n2026-12-21")
    assert "forged\\x1b[2J\\u2028" in first
    assert len(traceback) > 2
    assert all(line.startswith("  ") for line in traceback)
    record = logging.LogRecord("x", logging.INFO, "", 0, "y" * (1 << 20), (), None)
    assert len(formatter.format(record)) < MESSAGE_MAX + 20


def test_malformed_requests_are_logged_sparingly_without_tracebacks(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def ask(port: int, head: bytes) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(head)
        answer = await reader.read()
        writer.close()
        return answer

    async def main() -> None:
        port = free_port()
        runner = await start_web(View(), "127.0.0.1", port)
        for _ in range(20):
            answer = await ask(port, b"GET / HTTP/1.1\r\nHost: n1\r\nbad\x01header: x\r\n\r\n")
            assert b" 400 " in answer
        await runner.cleanup()

    asyncio.run(main())
    records = [record for record in caplog.records if record.name.startswith(("raftmq", "aiohttp"))]
    assert 1 <= len(records) < 20
    assert not any(record.exc_info for record in records)
    assert "malformed HTTP request" in records[0].getMessage()


def test_path_of_failed_request_is_logged_as_excerpt(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail(_: web.Request) -> web.Response:
        raise RuntimeError("broken")

    async def main() -> int:
        app = application(View())
        app.router.add_get("/queues/{name}", fail)
        async with TestClient(TestServer(app)) as client:
            path = f"/queues/{quote(FORGED + 'x' * 1000, safe='')}"
            return (await client.get(path)).status

    assert asyncio.run(main()) == 500
    (record,) = [record for record in caplog.records if record.name.startswith("broker.http")]
    assert record.getMessage() == f"GET {excerpt('/queues/' + FORGED + 'x' * 1000)} failed"


@pytest.mark.parametrize(
    ("user", "what"),
    [
        ("J\u00fcrgen \x9b2J\u202e\U000e0001\n", {"vhost": "/"}),
        (
            "\x01" * 255,
            {
                "vhost": "\x01" * 255,
                "name": "all",
                "settings": {"a": ["\x01" * 99] * 99},
                "on": True,
            },
        ),
    ],
    ids=["odd characters", "long"],
)
def test_audit_line_is_valid_json_for_any_user_name(
    caplog: pytest.LogCaptureFixture, user: str, what: dict[str, object]
) -> None:
    caplog.set_level(logging.INFO, "raftmq.audit")
    why = f"refused: user '{user}' does not exist, or the password is wrong"
    record = AuditRecord(
        at="", node="n1", user=user, address="", did="log in", what=what, outcome=why
    )
    AuditWriter().write(record)
    line = LineFormatter("%(message)s").format(caplog.records[-1])
    assert line.isprintable()
    told = json.loads(line)
    assert user.startswith(told["user"])
    assert told["what"].keys() == what.keys()


def test_name_of_unknown_peer_is_truncated_in_log() -> None:
    three_nodes = ThreeNodes(shards=2)
    name = FORGED + "x" * 1000
    frame = PeerFrame(b"another", name, boot=1, number=1, topology=0, address="", records=[])
    three_nodes.engines["n1"].peer_frame(encode_peer_frame(frame))
    (line,) = [line for line in three_nodes.logs if "ignoring node" in line]
    assert excerpt(name) in line
    assert len(line) < 200


def test_json_log_record_is_single_object(caplog: pytest.LogCaptureFixture) -> None:
    formatter = JsonFormatter("n1")
    try:
        raise ValueError(FORGED)
    except ValueError:
        record = logging.LogRecord("raftmq.x", logging.ERROR, "", 0, FORGED, (), sys.exc_info())
    line = formatter.format(record)
    said = json.loads(line)
    assert "\n" not in line
    assert (said["level"], said["node"], said["message"]) == ("error", "n1", FORGED)
    assert "ValueError" in said["traceback"]
    caplog.set_level(logging.INFO, "raftmq.audit")
    AuditWriter().write(AuditRecord(at="", node="n1", user="ann", address="", did="x", what={}))
    (audited,) = caplog.records
    assert json.loads(formatter.format(audited))["audit"]["user"] == "ann"


def test_session_details_are_logged_only_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    detail = RateLimitedLog(SESSIONS, logging.DEBUG)
    logging.getLogger("raftmq").setLevel(logging.INFO)
    detail("session 1 is here")
    assert not caplog.records
    logging.getLogger("raftmq").setLevel(logging.DEBUG)
    for _ in range(LINES_PER_SECOND + 100):
        detail("session 1 is here")
    assert LINES_PER_SECOND <= len(caplog.records) <= 3 * LINES_PER_SECOND
    logging.getLogger("raftmq").setLevel(logging.NOTSET)
