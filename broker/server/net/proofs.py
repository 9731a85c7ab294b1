r"""How the nodes of a cluster know one another.

a node's link --TLS, the certificate is checked--> READY with its proof --> in use
                                                         \--none, a wrong one--> ERROR, closed

The proof is an HMAC of the secret, so the secret itself is never sent. When the secret changes, a
node says its new proof on the links that it has. So no link ends when a secret is replaced.

Proofs are asked for while security is on. Without it all nodes are believed, as they always were.
"""

from __future__ import annotations

import hmac
import time
from collections.abc import Callable
from typing import Final, Protocol

from broker.security.credentials import Secret

_TEXT: Final = b"raftmq peer 1"
BELIEVED_S: Final = 30.0
"""How long a secret that was removed is still believed: other nodes may read their file later."""
UNKNOWN_S: Final = 1.0
"""An unknown proof has the file read again, but not more often than this."""


def proof_of(secret: bytes) -> bytes:
    """Return what a node that knows this secret says."""
    return hmac.digest(secret, _TEXT, "sha256")


class Prover(Protocol):
    """What is asked of a connection."""

    @property
    def sealed(self) -> bool:
        """Whether it uses TLS."""

    @property
    def proof(self) -> bytes:
        """What the other side has said last; b"": nothing."""


class Proofs:
    """What this node says to others, and whom it believes."""

    def __init__(self, secret: Secret, asked: Callable[[], bool] = lambda: False) -> None:
        """asked: returns whether other nodes need a proof now."""
        self._secret, self.asked = secret, asked
        self._looked_at = time.monotonic()
        self._removed: dict[bytes, float] = {}  #: proof -> until when it is still believed
        self._learn()

    @property
    def own(self) -> bytes:
        """What this node says; b"": it has no secret."""
        return self._said

    def look(self) -> None:
        """Read the secret again if its file was replaced."""
        self._looked_at = time.monotonic()
        before = self._believed
        if self._secret.look():
            self._learn()
            until = time.monotonic() + BELIEVED_S
            self._removed.update(dict.fromkeys(before - self._believed, until))

    def is_right(self, link: Prover) -> bool:
        """Return whether a node of this cluster speaks there."""
        if not (link.sealed and link.proof):
            return False
        if self._believes(link.proof):
            return True
        if time.monotonic() - self._looked_at < UNKNOWN_S:
            return False
        self.look()
        return self._believes(link.proof)

    def fault(self, link: Prover) -> str:
        """Return why the link must be closed, and what to do; "" if it may stay.

        The text is in the logs of both nodes.
        """
        if not self.asked() or self.is_right(link):
            return ""
        if not self._said:
            return "the node that accepts has no secret: set --cluster-secret-file there"
        if not link.sealed:
            return (
                "the node that connects does not use TLS: set --tls-cert and --cluster-secret-file "
                "there"
            )
        if not link.proof:
            return "the node that connects has no secret: set --cluster-secret-file there"
        return "the secrets of both nodes differ: use the same --cluster-secret-file on all nodes"

    def _believes(self, proof: bytes) -> bool:
        now = time.monotonic()
        known = (*self._believed, *(old for old, until in self._removed.items() if now < until))
        return any(hmac.compare_digest(proof, each) for each in known)

    def _learn(self) -> None:
        proofs = [proof_of(secret) for secret in self._secret.lines]
        self._believed = frozenset(proofs)
        self._said = proofs[0] if proofs else b""
