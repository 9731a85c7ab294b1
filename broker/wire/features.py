"""What came with later versions, and may be used only when all nodes have it.

Each node says in every frame how many features it has: `PeerFrame.features`. A node without a
feature would stop at a command of it in the log.
"""

from __future__ import annotations

from enum import IntEnum


class Feature(IntEnum):
    """A node that has one has all before it, too. Add new ones at the end."""

    USERS = 2  #: commands for users and security
    PAUSES = 3  #: pauses of queues
    FEWER_HEARTBEATS = 4  #: `Leads` counts as a heartbeat of each shard
    CHOSEN_LEADERS = 5  #: `NodeDrain` and `LeadersChoose`
    ZONES = 6  #: `ZonesSet`, and copies in different zones
    EVEN_COPIES = 7  #: `CopiesSpread`
    EVEN_START = 8  #: copies are spread while the cluster is created, or with `NodePromote`
    TASK_ENDS = 9  #: `Outcome.BEGUN` and `Outcome.ENDED`
    TASK_RECORDS = 10  #: `Settle.ends`, `WORKER_LOGGED` and the commands of `tasks.py`
    ALL_ENDS = 11  #: ends for tasks that are purged, dropped, expired or merged
    KEYS = 12  #: keys of messages, and their limits
    LATE_CREATES = 13  #: a policy also reaches a queue whose `QueueCreate` is not applied yet
    FAIR_SHARES = 14  #: task limits per virtual host; finalization is fair, and happens once
    EXEMPT_TASKS = 15  #: `keys.EXEMPT`: messages that no limit or hold applies to
    PASSWORD_COSTS = 16  #: `PasswordHash.cost`
    RECORDED_RUNS = 17  #: `RunRecord`: history rows without a settlement
    RESULT_EVICTION = 18  #: a full result store evicts its oldest results instead of rejecting
    PRESSURE = 19  #: `ResultsEvict`
    RESULT_ARCHIVE = 20  #: `ResultsSeal`, `ResultRecall`, and checkpoint format 2


NEWEST = max(Feature)
NEVER_HELD = Feature.EVEN_START
"""A held upgrade still allows the features up to this one. Versions of that age do not record what
they use, and these features only reach the log at an operator's request."""
