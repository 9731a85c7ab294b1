"""Finds a worker by name, and exchanges a request and its reply with a worker."""

from contextlib import closing
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.errors import NotFound, PreconditionFailed
from broker.text.formatting import excerpt
from broker.wire import running_tasks as wire
from broker.wire.running_tasks import WorkerReply, WorkerRequest
from broker.wire.status import SessionStatus
lazy from broker.client import Client

REPLY_S: Final = 5.0
"""Seconds to wait for a worker's reply. A request that changes something gets twice as long."""

SessionChoice = Annotated[
    int,
    Meta(
        ge=0, le=2**63 - 1, description="The worker's session, if several workers have this name."
    ),
]


def find_worker(client: Client, name: str, session: int) -> SessionStatus:
    """Return a worker's session. Raise `NotFound`, or `PreconditionFailed` if several match."""
    named = [
        each
        for each in msgspec.convert(client.inspect("sessions"), list[SessionStatus])
        if each.vhost == client.address.vhost
        and each.info.get("worker") == name
        and session in (0, each.id)
    ]
    if not named:
        raise NotFound(
            f"worker '{excerpt(name)}' is not connected{' in that session' if session else ''}; "
            "use a full name from `raftmq worker list`, or see `raftmq worker list --lost`"
        )
    # After a restart or a reconnect, the previous session remains for its grace period.
    connected = [each for each in named if each.connected]
    if len(connected) > 1:
        ids = excerpt(", ".join(str(each.id) for each in connected), 200)
        raise PreconditionFailed(
            f"{len(connected)} workers are named '{excerpt(name)}'; choose a session: {ids} "
            "(`--session` on the command line)"
        )
    return max(connected or named, key=lambda each: each.id)


def worker_name(session: SessionStatus) -> str:
    return str(session.info.get("worker") or session.client.get("hostname", "?"))


def ask_worker(client: Client, session: SessionStatus, request: WorkerRequest) -> WorkerReply:
    """Send a request, and raise `PreconditionFailed` unless the worker accepts it."""
    worker, inbox = f"worker {excerpt(worker_name(session))}", session.info.get("inbox")
    if not session.connected:
        raise PreconditionFailed(f"{worker} is disconnected")
    if not isinstance(inbox, str):
        raise PreconditionFailed(f"{worker} has only just connected, or accepts no requests")
    is_change = request.verb in (wire.TERMINATE, *wire.CHANGES) and not request.dry_run
    results, timeout = client.results, 2 * REPLY_S if is_change else REPLY_S
    with closing(results.watcher()) as watcher:
        watcher.add([wire.REPLY_KEY + request.id])
        results.put(wire.INBOX_KEY + inbox, msgspec.json.encode(request), ttl=wire.KEPT_MS / 1000)
        stored = watcher.next(timeout)
    if stored is None:
        late = "; it may still carry out the request" if is_change else ""
        raise PreconditionFailed(
            f"{worker} did not respond within {timeout:g} s. It is unreachable or "
            f"suspended, or C code in its main process holds the GIL{late}"
        )
    try:
        reply = msgspec.json.decode(stored[1], type=WorkerReply)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise PreconditionFailed(f"{worker} sent an invalid reply: {error}") from None
    if reply.error:
        raise PreconditionFailed(f"{worker}: {excerpt(reply.error, 500)}")
    return reply
