"""A worker's copy of the canceled workflows, in the memory that its processes share.

The copy is a hash table of the list's entries. In a full bucket, the oldest entry is
overwritten, so nothing is ever deleted. At the list's limit, a bucket is half full on average.
A filter, with a bit for each checksum that has been added, rules out most IDs without a search.

Only the main process writes. It raises the table's *version* after each change, and a request
remembers the version at which it was last found not to be canceled. So a task is normally looked
up once, although it is checked wherever it has waited.
"""

import time
from _thread import allocate_lock  # gevent and eventlet replace the one in `threading`
from collections.abc import Iterable
from copy import copy
from mmap import mmap
from typing import Any, Final
from zlib import crc32

from kombu_transport.runtime import shared_memory
from kombu_transport.runtime.shared_memory import (
    BUCKET_BYTES,
    BUCKETS,
    CANCELED_AT,
    FILTER_AT,
    FILTER_BYTES,
)
from kombu_transport.runtime.which_broker import has_raftmq_transport
lazy from broker.tasks.model.workflows import ids_led_to
lazy from broker.wire.cancellations import (
    CHECKSUM_BYTES,
    ENTRY,
    HASH_BYTES,
    KEEP_S,
    encode_time,
    id_hash,
)
lazy from kombu_transport.url import address_of

_CHECKED: Final = "raftmq_checked"  #: a message property
_LINKS: Final = "raftmq_whole_links"  #: a request attribute
_VHOST: Final = "_raftmq_vhost"  #: an application's attribute, with the URL that it is from

_writing: Final = allocate_lock()  #: workers in threads share the table


def add_entries(entries: bytes) -> None:
    """Add entries of the list. One for a known ID replaces an older one."""
    memory, oldest, has_changed = shared_memory.current, encode_time(time.time() - KEEP_S), False
    assert memory is not None
    table = memory.mapping
    with _writing:
        for hash, canceled_at in ENTRY.iter_unpack(entries):
            if canceled_at > oldest:
                at, has_changed = _place_for(table, hash), True
                table[at : at + ENTRY.size] = hash + max(canceled_at, _time_at(table, at, hash))
                checksum = int.from_bytes(hash[:CHECKSUM_BYTES])
                table[FILTER_AT + checksum % FILTER_BYTES] |= 1 << (checksum >> 29)
        if has_changed:  # starting from the time, because a message can bring another's property
            memory.canceled_version[0] = (memory.canceled_version[0] or time.time_ns()) + 1


def _place_for(table: mmap, hash: bytes) -> int:
    start = _bucket_of(hash)
    end, size = start + BUCKET_BYTES, ENTRY.size
    if (at := table.find(hash, start, end)) >= 0:
        return at
    if (at := table.find(bytes(size), start, end)) >= 0:
        return at + (start - at) % size  # the last entry can end with zeros
    return min(range(start, end, size), key=lambda at: table[at + HASH_BYTES : at + size])


def _time_at(table: mmap, at: int, hash: bytes) -> bytes:
    entry = table[at : at + ENTRY.size]
    return entry[HASH_BYTES:] if entry.startswith(hash) else b""


def forget_canceled() -> None:
    """Empty the table, once no worker runs in this process."""
    if (memory := shared_memory.current) is not None and memory.canceled_version[0]:
        memory.canceled_version[0], size = 0, FILTER_BYTES + BUCKETS * BUCKET_BYTES
        memory.mapping[FILTER_AT : FILTER_AT + size] = bytes(size)


def _bucket_of(hash: bytes) -> int:
    return CANCELED_AT + (hash[-2] << 8 | hash[-1]) % BUCKETS * BUCKET_BYTES


def is_any_canceled(app: Any, ids: Iterable[str]) -> bool:
    """Return whether any of these task or group IDs is canceled. False outside a worker."""
    if (memory := shared_memory.current) is None or not memory.canceled_version[0]:
        return False
    table = memory.mapping
    for id in ids:
        checksum = crc32(id.encode("utf-8", "backslashreplace"))
        if not table[FILTER_AT + checksum % FILTER_BYTES] & 1 << (checksum >> 29):
            continue
        start = _bucket_of(hash := id_hash(_vhost_of(app), id))
        at = table.find(hash, start, start + BUCKET_BYTES)
        if at >= 0 and _time_at(table, at, hash) > encode_time(time.time() - KEEP_S):
            return True
    return False


def _vhost_of(app: Any) -> str:
    url, vhost = getattr(app, _VHOST, (None, ""))
    if not vhost or url != app.conf.broker_read_url:  # the pytest fixtures change it for each test
        with app.connection_for_read() as connection:  # does not connect
            is_ours = has_raftmq_transport(connection)
            vhost = address_of(connection, password="").vhost if is_ours else "\0"
        setattr(app, _VHOST, (app.conf.broker_read_url, vhost))
    return vhost


def is_canceled(app: Any, context: Any) -> bool:
    """Return whether a worker's request is a step of a canceled workflow."""
    if (memory := shared_memory.current) is None or not (version := memory.canceled_version[0]):
        return False
    properties = context.properties
    if properties is None or properties.get(_CHECKED) == version:
        return False
    links = vars(context)
    links = links | links[_LINKS] if _LINKS in links else links
    if is_any_canceled(app, ids_led_to(context.id, context.group, links)):
        return True
    properties[_CHECKED] = version
    return False


def keep_links(context: Any) -> None:
    """Keep a request in its workflow, before its chain or chord is cut to report its outcome."""
    if _LINKS not in (fields := vars(context)):
        fields[_LINKS] = {"chain": copy(fields.get("chain")), "chord": fields.get("chord")}


def kept_chain(context: Any) -> Any:
    """Return the chain that a request had when `keep_links` was first called, or None."""
    return copy(vars(context).get(_LINKS, {}).get("chain"))


def may_be_canceled(context: Any) -> bool:
    """Return False if no step that a run sends can be canceled, without looking any of them up."""
    if (memory := shared_memory.current) is None or not (version := memory.canceled_version[0]):
        return False
    return (getattr(context, "properties", None) or {}).get(_CHECKED) != version
