"""Resource limits, which are replicated so that all replicas enforce the same values."""

from collections.abc import Mapping

import msgspec


class Limits(msgspec.Struct, frozen=True):
    """Resource limits. Unless noted, an operation that exceeds one is rejected with code 506."""

    queues_max: int = 100_000  #: cluster-wide, across all virtual hosts
    exchanges_max: int = 10_000  #: declared exchanges, across all virtual hosts
    bindings_max: int = 500_000  #: across all virtual hosts
    sessions_max: int = 50_000  #: concurrent sessions, cluster-wide
    consumers_per_session_max: int = 10_000  #: per shard
    window_max: int = 65_535  #: prefetch window in messages; larger values are clamped
    ready_per_queue_max: int = 50_000_000  #: ready and scheduled messages per queue
    dedup_ids_per_queue_max: int = 1_000_000  #: deduplication IDs tracked per queue
    #: cached responses to a session's operations, per shard
    remembered_per_session_max: int = 1 << 20
    results_per_shard_max: int = 1_000_000  #: values, counters, chords and chord parts
    parts_per_chord_max: int = 100_000
    #: UTF-8 length of queue and exchange names and routing keys (code 502)
    name_bytes_max: int = 255
    policies_max: int = 100  #: across all virtual hosts
    locks_per_shard_max: int = 1_000_000  #: locks in use, plus their holders and waiters
    lock_waiters_per_shard_max: int = 100_000  #: pending lock acquisitions
    leases_per_session_max: int = 64  #: lock leases, per shard
    cache_keys_per_shard_max: int = 1_000_000  #: cached keys, including owned keys without a value
    cache_sessions_per_shard_max: int = 10_000  #: sessions that hold cached copies
    cache_rights_per_session_max: int = 100_000  #: cache keys owned by a session, per shard


LIMIT_MAX = (1 << 53) - 1
"""Maximum value of any limit: the largest integer that JSON represents exactly."""


def validate_limit_changes(changes: Mapping[str, int]) -> str:
    """Return an error message if a limit's name or value is invalid, otherwise ""."""
    for name, value in changes.items():
        if name not in Limits.__struct_fields__:
            return f"unknown limit {name!r}; valid limits are {', '.join(Limits.__struct_fields__)}"
        if not 1 <= value <= LIMIT_MAX:
            return f"{name} {value} is not between 1 and {LIMIT_MAX}"
    return ""


def with_changes(limits: Limits, changes: Mapping[str, int]) -> Limits:
    """Return a copy of `limits` with `changes` applied, ignoring invalid names and values."""
    known = {
        name: value for name, value in changes.items() if not validate_limit_changes({name: value})
    }
    return msgspec.structs.replace(limits, **known)


def limits_as_dict(limits: Limits) -> dict[str, int]:
    """Return the limits as a dict keyed by name."""
    return {name: getattr(limits, name) for name in Limits.__struct_fields__}
