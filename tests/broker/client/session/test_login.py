"""Tests for client credentials from the URL, from files and from the environment."""

from pathlib import Path

import pytest

from broker.client import Client
from broker.client.session import io_thread
from broker.client.session.link import Link
from broker.client.session.login import Login
from broker.client.session.url import parse_url
from broker.errors import ConfigError
from broker.protocol import Beat, Hello, encode_answer, join_answers
from tests.broker.client.loopback import Loopback
from tests.support.cluster import eventually


@pytest.fixture(autouse=True)
def bare(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("USER", "PASSWORD", "PASSWORD_FILE"):
        monkeypatch.delenv(f"RAFTMQ_{name}", raising=False)


def credentials_for(url: str) -> tuple[str, bytes]:
    user, credentials = Login(parse_url(url))()
    return user, credentials.get("password", b"")


def test_environment_supplies_credentials_missing_from_url(monkeypatch: pytest.MonkeyPatch) -> None:
    assert credentials_for("raftmq://h") == ("guest", b"")
    monkeypatch.setenv("RAFTMQ_USER", "shop")
    monkeypatch.setenv("RAFTMQ_PASSWORD", "of the shop")
    assert credentials_for("raftmq://h") == ("shop", b"of the shop")
    assert credentials_for("raftmq://other@h") == ("other", b"of the shop")
    assert credentials_for("raftmq://other:own@h") == ("other", b"own")
    assert credentials_for("raftmq://guest:own@h") == ("guest", b"own")
    assert repr(Login(parse_url("raftmq://other:own@h"))()) == "<login of other>"


@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
def test_trailing_newline_in_password_file_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    file = tmp_path / "password"
    file.write_bytes(f" with spaces {end}".encode())
    assert credentials_for(f"raftmq://shop@h/?password_file={file}") == ("shop", b" with spaces ")
    monkeypatch.setenv("RAFTMQ_PASSWORD_FILE", str(file))
    assert credentials_for("raftmq://shop@h") == ("shop", b" with spaces ")


def test_password_file_is_reread_at_each_login(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("first")
    login = Login(parse_url(f"raftmq://shop@h/?password_file={file}"))
    for text, expected in (("second", b"second"), ("", b"second"), ("third", b"third")):
        file.write_text(text)
        assert login().credentials == {"password": expected}
    file.unlink()
    assert login().credentials == {"password": b"third"}


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("", "is empty"),
        ("top\nsecret", "has 2 lines"),
        ("secret" * 200, "contains more than 1024 bytes"),
    ],
)
def test_password_file_error_names_file_without_leaking_its_content(
    tmp_path: Path, text: str, fault: str
) -> None:
    file = tmp_path / "file"
    with pytest.raises(ConfigError, match="cannot be read"):
        credentials_for(f"raftmq://shop@h/?password_file={file}")
    file.write_text(text)
    with pytest.raises(ConfigError, match=f"{file} {fault}") as caught:
        credentials_for(f"raftmq://shop@h/?password_file={file}")
    assert "secret" not in str(caught.value)


def test_setting_both_password_and_password_file_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTMQ_PASSWORD", "one")
    monkeypatch.setenv("RAFTMQ_PASSWORD_FILE", "/another")
    with pytest.raises(ConfigError, match="are both set"):
        credentials_for("raftmq://h")


class RecordingNode(Loopback):
    """A node that records the client's `Hello`."""

    said: Hello

    def _operate(self, op, identity, answers) -> None:
        if isinstance(op, Hello):
            self.said = op
        super()._operate(op, identity, answers)


@pytest.mark.parametrize("is_private", [True, False])
def test_plaintext_password_is_sent_only_to_local_host(
    monkeypatch: pytest.MonkeyPatch, is_private: bool
) -> None:
    if not is_private:
        monkeypatch.setattr(Link, "is_private", False)
    with RecordingNode() as node, Client(node.url.replace("//", "//shop:secret@", 1)):
        assert node.said.user == "shop"
        assert node.said.credentials == ({"password": b"secret"} if is_private else {})


class SlowLoginNode(RecordingNode):
    """A node that sends heartbeats while it slowly checks a password.

    It advances the client's clock after each heartbeat that the client has received.
    """

    logins = 0
    now_ms: int
    client: Client

    def _is_heard(self, identity: bytes) -> bool:
        self._socket.send_multipart([identity, join_answers([encode_answer(Beat(True))])])
        io = self.client._io
        return io is not None and io._last_received_ms == self.now_ms

    def _operate(self, op, identity, answers) -> None:
        if isinstance(op, Hello):
            self.logins += 1
            for _ in range(6):
                self.now_ms += 100
                eventually(lambda: self._is_heard(identity), 5, "the client to get a heartbeat")
        super()._operate(op, identity, answers)


def test_client_waits_during_slow_password_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_thread, "WELCOME_MS", 400)
    with SlowLoginNode() as node:
        node.now_ms = io_thread._now_ms()
        monkeypatch.setattr(io_thread, "_now_ms", lambda: node.now_ms)
        node.client = Client(node.url.replace("//", "//shop:secret@", 1))
        with node.client:
            assert node.logins == 1
