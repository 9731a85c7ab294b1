"""The client's side of the distributed cache, which serves reads from local copies.

Start with `cache.py`, the public class. `coherence.py` drops a copy when the leader recalls it,
and `leases.py` renews the leases that keep the copies valid.
"""

lazy from broker.client.cache.cache import CacheStats  # noqa: F401  for old pickles
