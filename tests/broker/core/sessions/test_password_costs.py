"""Tests for storing scrypt parameters in password hashes, and for hashes without them."""

import hashlib

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.security.credentials import hash_password, verify_password
from broker.wire.access import PasswordHash, ScryptCost, SetUser, cost_error
from tests.broker.auth_cluster import SHOP, secured_cluster

SALT = b"0123456789abcdef"
HIGHER = ScryptCost(1 << 15, 8, 1)


def scrypt(n: int = 1 << 14, r: int = 8, p: int = 1) -> bytes:
    return hashlib.scrypt(b"secret", salt=SALT, n=n, r=r, p=p, maxmem=1 << 27, dklen=32)


def test_hash_stored_without_parameters_still_matches() -> None:
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode([SALT, scrypt(), 0]), type=PasswordHash)
    assert verify_password(b"secret", stored)


def test_default_hash_is_readable_by_older_nodes() -> None:
    class OldHash(msgspec.Struct, array_like=True):
        salt: bytes
        digest: bytes
        until_ms: int = 0

    encoded = msgspec.msgpack.encode(hash_password(b"secret", SALT))
    assert msgspec.msgpack.decode(encoded, type=OldHash) == OldHash(SALT, scrypt())


@pytest.mark.slow
def test_hash_uses_and_stores_each_parameter() -> None:
    stored = msgspec.msgpack.encode(hash_password(b"secret", SALT, ScryptCost(1 << 15, 9, 2)))
    assert msgspec.msgpack.decode(stored) == [SALT, scrypt(1 << 15, 9, 2), 0, [1 << 15, 9, 2]]


@pytest.mark.parametrize(
    ("cost", "is_valid"),
    [
        ((1 << 14, 8, 1), True),
        ((1 << 18, 8, 1), True),
        ((1 << 14, 8, 16), True),
        ((1 << 19, 8, 1), False),
        ((1 << 14, 8, 17), False),
        ((1 << 13, 8, 1), False),
        ((20_000, 8, 1), False),
        ((1 << 14, 7, 1), False),
        ((1 << 14, 8, 0), False),
        ((0, 0, 0), False),
    ],
)
def test_scrypt_cost_is_bounded(cost: tuple[int, int, int], is_valid: bool) -> None:
    assert (not cost_error(ScryptCost(*cost))) == is_valid


@pytest.mark.slow
def test_higher_cost_is_accepted_up_to_limit() -> None:
    stronger = hash_password(b"stronger", cost=HIGHER)
    party = secured_cluster()
    excessive = msgspec.structs.replace(SHOP, cost=ScryptCost(1 << 30, 8, 1))
    rejected = party.ask(b"admin", SetUser(3, "shop", excessive))
    assert isinstance(rejected, p.RefusedAnswer) and rejected.code == Code.INVALID_ARGUMENT
    assert party.ask(b"admin", SetUser(4, "shop", stronger, keep_ms=60_000)) == p.Confirmed((4,))
    for identity, password in ((b"new", b"stronger"), (b"old", b"of the shop")):
        assert isinstance(party.login(identity, "shop", password, "shop", "n2"), p.Welcome)
    assert isinstance(party.login(b"wrong", "shop", b"weaker", "shop"), p.Denied)
