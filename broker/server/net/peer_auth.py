r"""Peer authentication with a shared cluster secret.

After verifying a peer's TLS certificate, the connecting node sends a proof of membership in its
ZMTP READY command. If the proof is missing or invalid, the peer responds with ERROR and closes the
connection.

The proof is an HMAC keyed with the secret, so the secret itself is never sent. When the secret
changes, a node sends its new proof over its existing links, so rotating the secret causes no
disconnects.

Proofs are required only while security is on or required. Otherwise every peer is trusted.
"""

import hmac
import time
from collections.abc import Callable
from typing import Final, Protocol

from broker.security.credentials import Secret

_TEXT: Final = b"raftmq peer 1"
BELIEVED_S: Final = 30.0
"""How long a removed secret stays valid, because peers may reload their file later."""
UNKNOWN_S: Final = 1.0
"""Minimum seconds between reloads of the secret file after a peer sends an unrecognized proof."""


def proof_of(secret: bytes) -> bytes:
    """Return the proof that a node sends to show that it has this secret."""
    return hmac.digest(secret, _TEXT, "sha256")


class PeerConnection(Protocol):
    """The attributes of a connection that peer authentication needs."""

    @property
    def sealed(self) -> bool:
        """Whether the connection uses TLS."""

    @property
    def proof(self) -> bytes:
        """The most recent proof from the other side, or b"" if there is none."""


class PeerAuthenticator:
    """Provides this node's proof of membership and verifies the proofs of peers."""

    def __init__(self, secret: Secret, asked: Callable[[], bool] = lambda: False) -> None:
        """Derive the proofs from `secret`. `asked` returns whether peers must authenticate."""
        self._secret, self.asked = secret, asked
        self._checked_at = time.monotonic()
        self._removed: dict[bytes, float] = {}  #: proof -> time until which it stays valid
        self._derive_proofs()

    @property
    def own(self) -> bytes:
        """The proof that this node sends, or b"" if it has no secret."""
        return self._own_proof

    def reload_if_changed(self) -> None:
        """Reload the secret if its file has changed."""
        self._checked_at = time.monotonic()
        before = self._accepted
        if self._secret.reload_if_changed():
            self._derive_proofs()
            until = time.monotonic() + BELIEVED_S
            self._removed.update(dict.fromkeys(before - self._accepted, until))

    def is_authenticated(self, link: PeerConnection) -> bool:
        """Return whether the link uses TLS and has presented a valid proof."""
        if not (link.sealed and link.proof):
            return False
        if self._is_valid(link.proof):
            return True
        if time.monotonic() - self._checked_at < UNKNOWN_S:
            return False
        self.reload_if_changed()
        return self._is_valid(link.proof)

    def rejection_reason(self, link: PeerConnection) -> str:
        """Return why the link must be rejected and how to fix that, or "" if it is accepted.

        Both nodes log this text.
        """
        if not self.asked() or self.is_authenticated(link):
            return ""
        if not self._own_proof:
            return "the accepting node has no cluster secret: set its --cluster-secret-file"
        if not link.sealed:
            return (
                "the connecting node does not use TLS: set its --tls-cert and --cluster-secret-file"
            )
        if not link.proof:
            return "the connecting node has no cluster secret: set its --cluster-secret-file"
        return "the cluster secrets do not match: use the same --cluster-secret-file on all nodes"

    def _is_valid(self, proof: bytes) -> bool:
        now = time.monotonic()
        known = (*self._accepted, *(old for old, until in self._removed.items() if now < until))
        return any(hmac.compare_digest(proof, each) for each in known)

    def _derive_proofs(self) -> None:
        proofs = [proof_of(secret) for secret in self._secret.lines]
        self._accepted = frozenset(proofs)
        self._own_proof = proofs[0] if proofs else b""
