"""Reads and extends the list of canceled workflows; see `broker.wire.cancellations`."""

import logging
import random
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from broker.errors import DeadlineExceeded, PreconditionFailed, ResourceExhausted
from broker.wire import cancellations as wire
from broker.wire.cancellations import ENTRY, PAGE, Tail
from broker.wire.task_ends import sanitize_name
lazy from broker.client.client import Client

logger = logging.getLogger(__name__)

WARNED_SHARE: Final = 0.8
BACKOFF_S: Final = 0.005
BACKOFF_MAX_S: Final = 0.25
"""Longest pause after the first, and after any later write that another client has overtaken."""


class _Copy(NamedTuple):
    """A client's copy of the list. Threads may add the same entries to it concurrently."""

    session: int  #: a restore ends all sessions, and can shorten the list
    number: int
    times: dict[bytes, tuple[bytes, ...]]  #: by hash


class CanceledTimes(NamedTuple):
    """The list as a client has read it."""

    vhost: str
    times: Mapping[bytes, tuple[bytes, ...]]

    def among(self, ids: Iterable[str]) -> dict[str, int]:
        """See `canceled_among`."""
        oldest, found = wire.encode_time(time.time() - wire.KEEP_S), {}
        for id in ids if self.times else ():
            if recent := [
                at for at in self.times.get(wire.id_hash(self.vhost, id), ()) if at > oldest
            ]:
                found[id] = int.from_bytes(min(recent))
        return found


_copies: Final[WeakKeyDictionary[Client, _Copy]] = WeakKeyDictionary()


def list_number(client: Client) -> int:
    """Return a number that grows with each cancellation in the client's virtual host."""
    return _read_tail(client).number


def canceled_among(client: Client, ids: Iterable[str]) -> dict[str, int]:
    """Return the IDs that were canceled in the last seven days, with the first Unix time in ms.

    After a client's first call, this takes one small read.
    """
    return read_canceled(client).among(ids)


def read_canceled(client: Client) -> CanceledTimes:
    """Return the current list, for a caller that looks up IDs several times."""
    return CanceledTimes(client.address.vhost, _updated_copy(client).times)


def _updated_copy(client: Client) -> _Copy:
    tail, copy = _read_tail(client), _copies.get(client)
    if copy is None or copy.session != client.session or len(copy.times) > 2 * wire.CANCELED_MAX:
        copy = _Copy(client.session, 0, {})
    if tail.number > copy.number:
        pages = client.results.get_many(wire.missing_pages(tail, copy.number))
        for entries in (*filter(None, pages), wire.newest_entries(tail, copy.number)):
            for hash, at in ENTRY.iter_unpack(entries):
                # The first and the latest cancellation are enough.
                copy.times[hash] = (*copy.times.get(hash, ())[:1], at)
        copy = _copies[client] = copy._replace(number=tail.number)
    return copy


def _read_tail(client: Client) -> Tail:
    try:
        return wire.decode_tail(client.results.get(wire.TAIL_KEY))
    except ValueError as error:
        text = f"the result store's key {wire.TAIL_KEY} is not a list of canceled workflows"
        raise PreconditionFailed(f"{text}: {error}") from error


def append_canceled(client: Client, ids: Sequence[str], deadline: float) -> int:
    """Add IDs to the list, and return the number of the last entry.

    Raises:
        ResourceExhausted: The list has reached `CANCELED_MAX`.
        DeadlineExceeded: Other clients have kept writing first until the monotonic `deadline`.
    """
    vhost, backoff_s = client.address.vhost, BACKOFF_S
    while True:
        tail, now = _read_tail(client), wire.encode_time(time.time())
        if tail.number and tail.number % PAGE == 0:
            _store_page(client, tail)
        batch = ids[: PAGE - tail.number % PAGE]
        added = b"".join(ENTRY.pack(wire.id_hash(vhost, id), now) for id in batch)
        entries = (tail.entries + added)[-PAGE * ENTRY.size :]
        new = Tail(tail.number + len(batch), entries, list(map(sanitize_name, batch)))
        fencing = 0, tail.number + 1, new.number + 1
        if client.results.put(wire.TAIL_KEY, msgspec.msgpack.encode(new), _fencing=fencing):
            if not (ids := ids[len(batch) :]):
                return new.number
        elif time.monotonic() >= deadline:
            raise DeadlineExceeded("too many workflows are being canceled concurrently; try again")
        else:
            time.sleep(random.uniform(0, backoff_s))
            backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)


def _store_page(client: Client, tail: Tail) -> None:
    page = tail.number // PAGE - 1
    ages = wire.PAGES_MAX, int(wire.PAGES_MAX * WARNED_SHARE)
    is_full, is_near = client.results.get_many(f"{wire.PAGE_KEY}{page + 1 - age}" for age in ages)
    limit = f"its limit of {wire.CANCELED_MAX:,} canceled workflows in 7 days"
    if is_full:
        raise ResourceExhausted(
            f"the virtual host has reached {limit}: revoke their tasks instead, or try again later"
        )
    if is_near:
        logger.warning("virtual host %r is approaching %s", client.address.vhost, limit)
    newest_ms = int.from_bytes(max(at for _, at in ENTRY.iter_unpack(tail.entries)))
    if (ttl := newest_ms / 1000 + wire.KEEP_S - time.time()) > 1:
        client.results.put(f"{wire.PAGE_KEY}{page}", tail.entries, ttl=ttl)
