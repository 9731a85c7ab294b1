"""The queues that have rules, each for some of them, and how they hang together.

work --rejected, too often--> retry --expired--> work       round and round
short, full_dead --maxlen--> dying (fanout) --> dead, dead_too
full     refuses                brief   expires, nothing becomes of it
limited  parks                  astray  its dead letters have nowhere to go: they are parked
eta      delays                 single  has one active consumer
policed  is what policies say
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any

Arguments = Mapping[str, Any]

FANOUT = "dying"
UNCONSUMED = ("retry", "astray", "fleeting")


def draw_roles(seed: int) -> dict[str, dict[str, Any]]:
    """Queue -> arguments. The names' numbers decide on which shards they are."""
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
    """What a queue is there for; "plain" for one without rules."""
    return queue.partition("-")[0] if "-" in queue else "plain"
