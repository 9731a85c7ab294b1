"""Queues of the `rules` level, each of which exercises a few features.

work --rejected, delivery limit--> retry --expired--> work
short, full_dead --maxlen--> dying (fanout) --> dead, dead_too

full      rejects publishes when full
brief     discards expired messages
limited   parks messages at the delivery limit
astray    parks its dead letters, which are unroutable
eta       receives scheduled messages
single    has a single active consumer
policed   is configured by policies
"""

from collections.abc import Mapping
from random import Random
from typing import Any

Arguments = Mapping[str, Any]

FANOUT = "dying"
UNCONSUMED = ("retry", "astray", "fleeting")


def draw_roles(seed: int) -> dict[str, dict[str, Any]]:
    """Return the arguments of each queue by name. A random suffix varies the queue's shard."""
    random = Random(f"{seed}/rules/roles")
    names = {
        role: f"{role}-{random.randrange(100)}"
        for role in (
            "work", "retry", "short", "full", "full_dead", "dead", "dead_too",
            "limited", "astray", "brief", "eta", "single", "policed", "fleeting",
        )
    }  # fmt: skip
    short = random.choice([1, 3])
    limits: dict[str, Any] = random.choice(
        [{"x-max-length": short}, {"x-max-length": short, "x-message-ttl": 700}]
    )
    return {
        names["work"]: {
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": names["retry"],
            "x-delivery-limit": random.choice([0, 2]),
        },
        names["retry"]: {
            "x-message-ttl": random.choice([50, 400, 2000]),
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": names["work"],
        },
        names["short"]: {**limits, "x-dead-letter-exchange": FANOUT},
        names["full"]: {"x-max-length": random.choice([1, 4]), "x-overflow": "reject-publish"},
        names["full_dead"]: {
            "x-max-length": 2,
            "x-overflow": "reject-publish-dlx",
            "x-dead-letter-exchange": FANOUT,
        },
        names["dead"]: {},
        names["dead_too"]: {},
        names["limited"]: {"x-delivery-limit": 1},
        names["astray"]: {
            "x-message-ttl": random.choice([100, 1000]),
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "nowhere",
        },
        names["brief"]: {"x-message-ttl": random.choice([0, 30, 300])},
        names["eta"]: {},
        names["single"]: {"x-single-active-consumer": True},
        names["policed"]: {},
        names["fleeting"]: {"x-expires": random.choice([700, 3000])},
    }


def role_of(queue: str) -> str:
    """Return the role of a queue, or "plain" if it has no special arguments."""
    return queue.partition("-")[0] if "-" in queue else "plain"
