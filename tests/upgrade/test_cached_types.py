"""Tests that clients of 0.5.0 share cached values with clients that preserve types."""

import subprocess
import sys
from decimal import Decimal

import pytest

from broker.client import Client
from tests.support.cluster import python_environment
from tests.upgrade.earlier import V0_5, NoHistory, check_out

OLD_CLIENT = """
import sys
from broker.client import Client

with Client(sys.argv[1]) as client:
    for volatile in (False, True):
        cache = client.cache(f"types {volatile}", volatile=volatile)
        print(cache.get("a"), cache.get_many(["b", "c", "absent"]))
        cache.put("b", (5, 6))
"""


@pytest.mark.slow
def test_old_client_reads_values_without_their_types(raftmq_url, tmp_path):
    try:
        code = check_out(tmp_path / "earlier", V0_5)
    except NoHistory as why:
        pytest.skip(str(why))
    with Client(raftmq_url) as client:
        caches = [client.cache(f"types {each}", volatile=each) for each in (False, True)]
        for cache in caches:
            cache.put_many({"a": Decimal("4.20"), "b": (1, 2), "c": 3})
        old = subprocess.run(
            [sys.executable, "-c", OLD_CLIENT, raftmq_url],
            cwd=code,
            env=python_environment(PYTHONPATH=str(code)),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert old.returncode == 0, old.stderr
        for line in old.stdout.splitlines():
            assert line in ("4.20 {'b': [1, 2], 'c': 3}", "4.20 {'c': 3, 'b': [1, 2]}")
        assert old.stdout.count("\n") == len(caches)
        for cache in caches:
            assert cache.get_many(["a", "b"]) == {"a": Decimal("4.20"), "b": [5, 6]}
