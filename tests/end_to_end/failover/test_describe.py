"""Tests that a client's session info is visible on every node until the session ends."""

from typing import Any

import pytest

from broker.client import Client
from broker.errors import InvalidArgument
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


def info_of(client: Client, session: int) -> dict[str, Any] | None:
    """Return a session's info as seen through `client`, or None if it does not exist."""
    return next((s["info"] for s in client.inspect("sessions") if s["id"] == session), None)


def test_session_info_is_visible_through_another_node(cluster: Cluster) -> None:
    first, second = cluster.nodes[0], cluster.nodes[1]
    with Client(cluster.url_of(second)) as asking:
        with Client(cluster.url_of(first)) as client:
            client.describe({"slots": 4})
            # The second node may not have applied the new session yet.
            seen = eventually(lambda: info_of(asking, client.session), 10, "the session")
            assert seen == {"slots": 4}
            client.describe_nowait({"slots": 4, "active": [["id", "a.task"]]})
            client.describe({"slots": 5})
            assert info_of(asking, client.session) == {"slots": 5}
            whole = asking.inspect("status")["sessions"]
            assert {"slots": 5} in [session["info"] for session in whole]
            here = cluster.status(first).sessions
            assert {s.id: s.info for s in here}[client.session] == {"slots": 5}
            with pytest.raises(InvalidArgument, match="info exceeds"):
                client.describe({"slots": "x" * (1 << 20)})
            assert info_of(asking, client.session) == {"slots": 5}
            session = client.session
        eventually(lambda: info_of(asking, session) is None, 10, "the session is gone")
