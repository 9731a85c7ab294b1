"""HTTP handler for listing bindings."""

from __future__ import annotations

import msgspec

from broker.http.page_clients import PageClient
from broker.wire.status import BindingStatus


def bindings(client: PageClient) -> list[BindingStatus]:
    """List all bindings."""
    return msgspec.convert(client.inspect("bindings"), list[BindingStatus])
