"""Finds the certificate whose expiry will first make a node's TLS handshakes fail.

OpenSSL builds the chain, so certificates that merely share a file with it are ignored. The client,
peer and HTTP ports all present the same chain.
"""

import ssl
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from broker.security.tls import Certificate, Tls, TlsFault
from broker.text.formatting import excerpt


class Expiry(NamedTuple):
    unix_s: float
    authority: str  #: such as "intermediate CA 'Issuing 2'"; "" for the node's own certificate


def handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> Tls:
    """Perform an in-memory TLS handshake. Return the client's side or raise `TlsFault`."""
    accepts, connects = Tls(server), Tls(client, host)
    while not accepts.ready:
        accepts.decrypt(connects.pending_output())
        if answer := accepts.pending_output():
            connects.decrypt(answer)
    return connects


def find_first_expiry(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> Expiry:
    """Verify the server's chain and return its earliest expiry, or raise `TlsFault`."""
    connection = _verify_longest_chain(server, client, host)
    leaf, *authorities = connection.peer_chain(verified=True)
    trusted = list(map(Certificate, client.get_ca_certs(), client.get_ca_certs(binary_form=True)))
    sent = connection.peer_chain(verified=False)
    found = [Expiry(_end_of(leaf), "")]
    for each in authorities:
        candidates = trusted if each is authorities[-1] else trusted + sent
        last = max([each, *_find_renewals(each, candidates, server, host)], key=_end_of)
        found.append(Expiry(_end_of(last), _describe(last.fields)))
    return min(found)


def _verify_longest_chain(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> Tls:
    """Continue past a trusted intermediate if its root is trusted too, as other clients do."""
    flags = client.verify_flags
    client.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        with suppress(TlsFault):
            return handshake_in_memory(server, client, host)
    finally:
        client.verify_flags = flags
    return handshake_in_memory(server, client, host)


def _find_renewals(
    old: Certificate, candidates: list[Certificate], server: ssl.SSLContext, host: str
) -> Iterator[Certificate]:
    """Yield the reissues of a CA with the same key, to which OpenSSL switches when it expires."""
    for each in candidates:
        is_namesake = all(each.fields[name] == old.fields[name] for name in ("subject", "issuer"))
        if is_namesake and _end_of(each) > _end_of(old):
            client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            client.load_verify_locations(cadata=each.encoded)
            with suppress(TlsFault):
                handshake_in_memory(server, client, host)
                yield each


def _end_of(certificate: Certificate) -> float:
    return ssl.cert_time_to_seconds(certificate.fields["notAfter"])


def _describe(fields: dict[str, Any]) -> str:
    parts = dict(pair for group in fields["subject"] for pair in group)
    name = excerpt(parts.get("commonName") or ", ".join(parts.values()), 120)
    return f"CA '{name}'" if fields["subject"] == fields["issuer"] else f"intermediate CA '{name}'"
