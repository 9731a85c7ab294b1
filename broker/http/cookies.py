"""Signed login cookies for browsers and for CLI commands run on a node's machine.

A cookie consists of a 32-byte signature followed by a `Ticket` in MessagePack, encoded as URL-safe
base64.

The signing key is derived from the cluster secret, so every node accepts every other node's
cookies. A command that can read the secret gets a cookie from `node_cookie` and may read node
status without a user account. Scripts that stop a node therefore need no password and are
unaffected by password changes.
"""

import hmac
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable
from typing import Final

import msgspec

from broker.wire.access import NODE

COOKIE: Final = "raftmq"
NODE_S: Final = 300
"""Lifetime in seconds of the cookies that `node_cookie` creates, one for each request."""
_KEY_TEXT: Final = b"raftmq cookie 1"


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a login cookie."""

    user: str
    ends_s: int  #: expiry time in Unix seconds
    changed: int = 0  #: version of the user record
    id: bytes = b""
    """Random ID of the login, by which logging out ends it.

    It is empty until an upgrade to 0.6.0 is finalized, because the cluster cannot store such IDs
    before. A login without one lasts only until its user's record changes.
    """
    password: bytes = b""
    """Fingerprint of the password that was used to log in.

    It keeps the cookie from working in another cluster with the same user name and secret.
    """


def derive_key(secret: bytes) -> bytes:
    """Derive the cookie signing key from a cluster secret."""
    return hmac.digest(secret, _KEY_TEXT, "sha256")


def sign_ticket(ticket: Ticket, key: bytes) -> str:
    """Encode and sign a ticket, and return it as a cookie value."""
    said = msgspec.msgpack.encode(ticket)
    return urlsafe_b64encode(hmac.digest(key, said, "sha256") + said).decode().rstrip("=")


def verify_cookie(cookie: str, keys: Iterable[bytes]) -> Ticket | None:
    """Verify and decode a cookie. Return None if it is invalid or has expired."""
    try:
        data = urlsafe_b64decode(cookie + "=" * (-len(cookie) % 4))
    except ValueError:
        return None
    signature, said = data[:32], data[32:]
    if not any(hmac.compare_digest(signature, hmac.digest(key, said, "sha256")) for key in keys):
        return None
    ticket = msgspec.msgpack.decode(said, type=Ticket)
    return ticket if ticket.ends_s > time.time() else None


def node_cookie(secret: bytes) -> str:
    """Return a short-lived cookie for a command that has access to the cluster secret."""
    return sign_ticket(Ticket(NODE, int(time.time()) + NODE_S), derive_key(secret))
