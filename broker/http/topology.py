"""HTTP handler for listing bindings."""

from __future__ import annotations

import msgspec

from broker.http.client_pool import UserClient
from broker.wire.status import BindingStatus


def bindings(client: UserClient) -> list[BindingStatus]:
    """List all bindings."""
    return msgspec.convert(client.inspect("bindings"), list[BindingStatus])
