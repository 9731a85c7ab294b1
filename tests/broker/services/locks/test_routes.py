"""Tests for the validation of lock operations on the client's node."""

import msgspec
import pytest

from broker import protocol as p
from broker.config import Config
from broker.errors import ConfigError
from broker.services.locks.routes import (
    NUMBER_MAX,
    PERMITS_MAX,
    WAIT_MS_MAX,
    lock_fault,
    lock_shard,
)
from broker.wire.locks import Mode

CONFIG = Config()
ACQUIRE = p.AcquireLock(1, "orders", 1, "order 17", Mode.EXCLUSIVE, 0, 5, -1)
CONVERT = p.ConvertLock(1, "", "order 17", 5, Mode.SHARED, 0)
OPEN = p.OpenLease(1, "", 1, 10_000)
ASK = p.AskLocks(1, "", (1, 2))
RENEW = p.RenewLeases(1, "", (1, 2))


def fault(operation: p.OnLocks, **fields: object) -> str:
    """Return the validation error for `operation` with `fields` replaced, or ""."""
    return lock_fault(msgspec.structs.replace(operation, **fields), CONFIG)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "operation",
    [
        ACQUIRE,
        CONVERT,
        OPEN,
        ASK,
        RENEW,
        p.CloseLease(1, "", 0),
        p.ReleaseLock(1, "", "order 17", NUMBER_MAX, NUMBER_MAX),
        p.CancelLock(1, "", 7),
        p.BreakLock(1, "", "order 17"),
        p.ListLocks(1),
        p.ShowLock(1, "", "order 17"),
        p.ListWaits(1),
        msgspec.structs.replace(ACQUIRE, mode=Mode.SHARED, wait_ms=0, delay_ms=60_000),
        msgspec.structs.replace(ACQUIRE, mode=Mode.PERMIT, limit=1, wait_ms=WAIT_MS_MAX),
        msgspec.structs.replace(ACQUIRE, mode=Mode.PERMIT, limit=PERMITS_MAX, note="x" * 256),
        msgspec.structs.replace(ACQUIRE, name="ä" * 128, domain="x" * 256),
        msgspec.structs.replace(OPEN, ttl_ms=500),
        msgspec.structs.replace(OPEN, ttl_ms=3_600_000, lease=NUMBER_MAX),
        msgspec.structs.replace(ASK, requests=(1,) * p.REQUESTS_MAX),
    ],
)
def test_operation_within_bounds_is_accepted(operation: p.OnLocks) -> None:
    assert fault(operation) == ""


@pytest.mark.parametrize("ttl_ms", [-1, 0, 499, 3_600_001])
def test_error_for_out_of_range_ttl_states_allowed_range(ttl_ms: int) -> None:
    said = f"ttl_ms {ttl_ms} is not between 500 and 3600000 (lease_ttl_ms_min, lease_ttl_ms_max)"
    assert fault(OPEN, ttl_ms=ttl_ms) == said


@pytest.mark.parametrize("mode", [-1, 3, 1 << 62])
def test_error_for_unknown_mode_lists_valid_modes(mode: int) -> None:
    said = f"mode {mode} is invalid; valid modes are SHARED (0), EXCLUSIVE (1), PERMIT (2)"
    assert fault(ACQUIRE, mode=mode) == said
    said = f"cannot convert a lock to mode {mode}; valid modes are SHARED (0), EXCLUSIVE (1)"
    assert fault(CONVERT, mode=mode) == said


def test_conversion_to_permit_is_rejected() -> None:
    assert "cannot convert a lock to mode" in fault(CONVERT, mode=Mode.PERMIT)


@pytest.mark.parametrize(
    ("mode", "limit", "said"),
    [
        (Mode.SHARED, 3, "limit 3 is only valid for mode PERMIT (2): set it to 0"),
        (Mode.EXCLUSIVE, -1, "limit -1 is only valid for mode PERMIT (2): set it to 0"),
        (Mode.PERMIT, 0, "limit 0 (the number of permits) is not between 1 and 1000000"),
        (
            Mode.PERMIT,
            1_000_001,
            "limit 1000001 (the number of permits) is not between 1 and 1000000",
        ),
    ],
)
def test_limit_is_valid_only_for_permits(mode: Mode, limit: int, said: str) -> None:
    assert fault(ACQUIRE, mode=mode, limit=limit).startswith(said)


@pytest.mark.parametrize("operation", [ACQUIRE, CONVERT])
@pytest.mark.parametrize("wait_ms", [-2, -1000, WAIT_MS_MAX + 1])
def test_wait_out_of_range_is_rejected(operation: p.OnLocks, wait_ms: int) -> None:
    said = f"wait_ms {wait_ms} is not between -1 and {WAIT_MS_MAX}: use -1 to wait indefinitely"
    assert fault(operation, wait_ms=wait_ms).startswith(said)


@pytest.mark.parametrize("delay_ms", [-1, 60_001])
def test_delay_out_of_range_is_rejected(delay_ms: int) -> None:
    said = f"delay_ms {delay_ms} is not between 0 and 60000 (lock_delay_ms_max)"
    assert fault(ACQUIRE, delay_ms=delay_ms) == said


@pytest.mark.parametrize(
    ("operation", "field", "limit"),
    [
        (ACQUIRE, "name", "lock_name_bytes_max"),
        (ACQUIRE, "domain", "lock_name_bytes_max"),
        (ACQUIRE, "note", "lock_note_bytes_max"),
        (CONVERT, "name", "lock_name_bytes_max"),
        (OPEN, "domain", "lock_name_bytes_max"),
        (p.CloseLease(1, "", 1), "domain", "lock_name_bytes_max"),
        (p.ReleaseLock(1, "", "n", 1, 0), "name", "lock_name_bytes_max"),
        (p.CancelLock(1, "", 1), "domain", "lock_name_bytes_max"),
        (ASK, "domain", "lock_name_bytes_max"),
        (RENEW, "domain", "lock_name_bytes_max"),
        (p.BreakLock(1, "", "n"), "name", "lock_name_bytes_max"),
        (p.ShowLock(1, "", "n"), "name", "lock_name_bytes_max"),
        (p.ListLocks(1), "domain", "lock_name_bytes_max"),
        (p.ListLocks(1), "prefix", "lock_name_bytes_max"),
        (p.ListWaits(1), "domain", "lock_name_bytes_max"),
    ],
)
def test_strings_are_limited_in_bytes(operation: p.OnLocks, field: str, limit: str) -> None:
    assert fault(operation, **{field: "x" * 257}) == (
        f"{field} has 257 bytes; the limit is 256 ({limit})"
    )
    assert fault(operation, **{field: "€" * 86}).startswith(f"{field} has 258 bytes")


@pytest.mark.parametrize(
    "operation",
    [
        ACQUIRE,
        CONVERT,
        p.ReleaseLock(1, "", "n", 1, 0),
        p.BreakLock(1, "", "n"),
        p.ShowLock(1, "", "n"),
    ],
)
def test_empty_lock_name_is_rejected(operation: p.OnLocks) -> None:
    assert fault(operation, name="") == "the lock name must not be empty"


@pytest.mark.parametrize(
    ("operation", "field"),
    [
        (OPEN, "lease"),
        (p.CloseLease(1, "", 1), "lease"),
        (ACQUIRE, "lease"),
        (ACQUIRE, "agent"),
        (CONVERT, "agent"),
        (p.ReleaseLock(1, "", "n", 1, 0), "agent"),
        (p.ReleaseLock(1, "", "n", 1, 0), "token"),
        (p.BreakLock(1, "", "n"), "token"),
        (p.CancelLock(1, "", 1), "request"),
    ],
)
@pytest.mark.parametrize("number", [-1, NUMBER_MAX + 1])
def test_integer_out_of_range_is_rejected(operation: p.OnLocks, field: str, number: int) -> None:
    assert fault(operation, **{field: number}) == (
        f"{field} {number} is not between 0 and {NUMBER_MAX}"
    )


@pytest.mark.parametrize(("operation", "field"), [(RENEW, "leases"), (ASK, "requests")])
def test_list_length_and_elements_are_validated(operation: p.OnLocks, field: str) -> None:
    assert (
        fault(operation, **{field: (3, -1)}) == f"{field}[1] -1 is not between 0 and {NUMBER_MAX}"
    )
    too_many = f"too many {field}: 1025; the limit is 1024 per request"
    assert fault(operation, **{field: (1,) * 1025}) == too_many


def test_domain_maps_to_stable_data_shard() -> None:
    shards = {lock_shard("/", f"domain {n}", CONFIG) for n in range(200)}
    assert shards == set(range(1, CONFIG.shards))
    assert lock_shard("/", "orders", CONFIG) == lock_shard("/", "orders", Config(node_id="n1"))
    assert len({lock_shard(f"vhost {n}", "", CONFIG) for n in range(50)}) > 1


def test_maximum_ttl_below_minimum_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"--lease-ttl-ms-max 400 is too small"):
        Config(lease_ttl_ms_max=400)
