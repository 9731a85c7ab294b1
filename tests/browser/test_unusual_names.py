"""Tests for names that a browser would interpret: dot segments and bidirectional controls."""

import re

import pytest

from broker.actions.tasks.new_task import NewTask, build_task_message
from broker.client import Client
from tests.browser.conftest import Open
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser


def test_task_with_dot_segment_id_is_shown(open_page: Open, cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("dots")
        for id in (".", ".."):
            _, content, options = build_task_message(NewTask(f"pay-{len(id)}", task_id=id), "test")
            client.publish(content, "", "dots", options=options)
            page = open_page(f"#/tasks?id={id}")
            page.get_by_role("heading", level=1, name=f"pay-{len(id)}").wait_for()
            page.get_by_role("link", name="dots").first.wait_for()


def test_bidi_controls_are_escaped_in_sentences(open_page: Open, cluster: Cluster) -> None:
    page = open_page(
        "#/queues/%2F/a%E2%81%A9%E2%80%AEb"
    )  # the node's error message repeats the name
    page.locator(".fault").get_by_text("a\\u2069\\u202eb").wait_for()
    assert re.findall("[\u2069\u202e]", page.content()) == []
