"""The rejections for limits that stay reached until an operator acts.

They share their error code with backpressure, and a rejection is only a code and a message, so
the code that rejects and the code that recognizes a rejection use the same template. Nodes of the
previous release send these texts too, so a template must keep matching them.
"""

import re
from enum import StrEnum


class LastingLimit(StrEnum):
    """The text of a rejection, with `{}` for each argument of `format`."""

    QUEUES = "the cluster has reached its limit of {} queues (queues_max)"
    EXCHANGES = "the cluster has reached its limit of {} exchanges (exchanges_max)"
    BINDINGS = "the cluster has reached its limit of {} bindings (bindings_max)"
    POLICIES = "the cluster has reached its limit of {} policies (policies_max)"
    USERS = "the cluster has reached its limit of {} users"
    CACHED_KEYS = (
        "the shard has reached its limit of {} cached keys (cache_keys_per_shard_max): "
        "set a TTL on cached values, or delete some"
    )
    MUTES = "the limit is {} mutes per virtual host and {} in total; unmute a warning first"
    PAUSES = "{} task names are paused, which is the limit; pause a queue instead"
    REQUESTED_RUNS = "{} runs of entry {} are waiting; start a scheduler"
    SCHEDULE = "the schedule is full; delete entries or shorten their arguments ({})"


def is_lasting_limit(text: str) -> bool:
    """Return whether a rejection's text was built from a `LastingLimit`."""
    return any(
        re.fullmatch(".+".join(map(re.escape, limit.split("{}"))), text) for limit in LastingLimit
    )
