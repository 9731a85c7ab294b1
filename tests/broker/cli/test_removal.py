"""Tests for `raftmq cluster remove` in scripts, where it cannot prompt."""

import io
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import msgspec
import pytest

from broker.cli import main
from broker.wire.status import ClusterStatus, MemberStatus, encode_cluster

Remove = Callable[..., tuple[int, str]]


class Node(HTTPServer):
    """A fake HTTP server of a node whose cluster has `members` members and a joining node."""

    members = 3
    removed: list[str]


class Pages(BaseHTTPRequestHandler):
    """A handler that serves the member list and records removal requests."""

    server: Node

    def do_GET(self) -> None:
        names = [f"n{number}" for number in range(1, self.server.members + 1)]
        nodes = [member(name, "member") for name in names] + [member("new", "joining")]
        seen = ClusterStatus(version=1, settled=True, moving=[], nodes=nodes, cluster="shop")
        self._answer(encode_cluster(seen))

    def do_POST(self) -> None:
        wish = msgspec.json.decode(self.rfile.read(int(self.headers["Content-Length"])))
        if not wish.get("dry_run"):
            self.server.removed.append(wish["node"])
        self._answer(b'{"done": "it leaves"}')

    def _answer(self, body: bytes) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *words: object) -> None:
        pass


def member(name: str, state: str) -> MemberStatus:
    return MemberStatus(
        node=name, address="h:1", state=state, known=True, connected=True, votes=[], learns=[]
    )


@pytest.fixture
def node() -> Iterator[Node]:
    with Node(("127.0.0.1", 0), Pages) as server:
        server.removed = []
        thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def remove(
    node: Node, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Remove:
    """Return a function that runs the command without a terminal.

    The function returns the exit code and the combined output.
    """

    def run(*words: str) -> tuple[int, str]:
        url = f"http://127.0.0.1:{node.server_port}"
        monkeypatch.setattr(sys, "argv", ["raftmq", "cluster", "remove", *words, "--url", url])
        monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
        with pytest.raises(SystemExit) as ended:
            main()
        return int(ended.value.code or 0), "".join(capsys.readouterr())

    return run


def test_removal_needs_no_confirmation_if_three_members_remain(node: Node, remove: Remove) -> None:
    node.members = 4
    assert remove("n2") == (0, "it leaves\n")
    node.members = 3
    assert remove("new") == (0, "it leaves\n"), "a joining node is not a member yet"
    assert node.removed == ["n2", "new"]


def test_removal_below_three_members_requires_yes_option(node: Node, remove: Remove) -> None:
    code, said = remove("n2")
    assert code == 2
    assert (
        "2 members will remain in cluster 'shop' without n2: "
        "any further failure will stop the cluster." in said
    )
    assert "add --yes" in said
    assert remove("n2", "--dry-run")[0] == 0
    assert node.removed == []
    assert remove("n2", "--yes") == (0, "it leaves\n")
    assert node.removed == ["n2"]


@pytest.mark.parametrize("word", ["--yes", "--dry-run"])
def test_removing_last_member_fails_without_prompt(node: Node, remove: Remove, word: str) -> None:
    node.members = 1
    told = "raftmq: cannot remove n1 because it is the only member\n"
    assert remove("n1") == remove("n1", word) == (1, told)
    assert node.removed == []
