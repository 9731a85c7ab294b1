"""Names of the keys under which the result backend stores a chord and its repair state.

A node stores only the digest of a key, which also covers the virtual host. Each stored part and
body therefore names its own key in a `KEY_FIELD`, so that an erasure can find and delete it.
"""

from hashlib import blake2b
from typing import Final

CHORD_KEY: Final = "chord-unlock-"
GROUP_KEY: Final = "celery-taskset-meta-"
"""Prefixes of a group's ID in the keys of its chord, and of a header that contains groups."""
KEY_FIELD: Final = "raftmq_key"
REPAIR: Final = "-repair"
"""Follows a chord's key in the key of its repair chord."""
BODY: Final = "-body"
"""Follows a repair chord's key in the key of the stored body."""
PREFIXED: Final = "-prefixed"
"""Follows a repair chord's plain key in a marker: the chord is repairable, but stored elsewhere.

It is empty under a `global_keyprefix`. For a chord in Redis, it has its `body_summaries` entry.
"""
OPEN: Final = "-open"
"""Follows a repair chord's plain key in an empty marker: the chord in Redis has not failed yet."""
OFFER: Final = "-offer-"
"""Separates a repair chord's key from the ID of the part that a successful retry replaces."""
WATCH_KEY: Final = "chord-watch-"
"""Starts the key of a chord's watch; see `kombu_transport.results.chord_watch`."""
LEADS_TO: Final = "raftmq_chords"
"""The property with the group IDs of the chords that wait for a task's later steps.

Nodes cannot find them in the body, which may be pickled, compressed or encrypted.
"""
RETRIED_S: Final = 30 * 86_400.0


def retried_key(task_id: str) -> str:
    """Return the key of an empty marker: an operator has retried a task outside its workflow.

    Like a task's state, it never fills the result store.
    """
    digest = blake2b(ascii(task_id).encode(), digest_size=16).hexdigest()
    return f"celery-task-meta-raftmq-retried-{digest}"
