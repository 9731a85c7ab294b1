"""Lock workload parameters generated from a seed."""

from random import Random
from typing import NamedTuple

from broker.wire.locks import Mode

DOMAINS = ("", "two", "three")


class Lock(NamedTuple):
    """Name and configuration of a simulated lock."""

    domain: str
    name: str
    limit: int  #: number of permits; 0 for a shared or exclusive lock
    delay_ms: int

    @property
    def modes(self) -> tuple[Mode, ...]:
        """Modes in which the lock is acquired."""
        return (Mode.PERMIT,) if self.limit else (Mode.SHARED, Mode.EXCLUSIVE, Mode.EXCLUSIVE)


class Plan(NamedTuple):
    """Lock workload of one seed. Times are in milliseconds."""

    locks: tuple[Lock, ...]
    ttls: tuple[int, ...]  #: lease durations that clients choose from
    agents: int  #: owners per client
    hold_ms: float  #: usual maximum time for which a lock is held
    think_ms: float
    grace_ms: int  #: grace period of a disconnected client's session
    repeat_ms: int  #: interval for resending an unanswered operation
    wild: bool  #: whether clock drift may exceed its assumed bound

    def same_domain(self, lock: Lock) -> list[Lock]:
        """Return the other locks in the same domain, within which deadlocks are detected."""
        return [other for other in self.locks if other.domain == lock.domain and other != lock]


def draw_plan(seed: int) -> Plan:
    """Generate the lock workload for a seed."""
    random = Random(f"{seed}/locks/plan")
    count = random.choice([2, 4, 8])
    locks = []
    for number in range(count):
        limit = random.choice([0, 0, 0, 2])
        delay_ms = random.choice([0, 0, 0, 700])
        locks.append(Lock(random.choice(DOMAINS), f"l{number}", limit, delay_ms))
    return Plan(
        tuple(locks),
        ttls=random.choice([(500,), (500, 1000, 3000), (1500,), (800, 15_000)]),
        agents=random.choice([1, 2, 3]),
        hold_ms=random.choice([50.0, 300.0, 1500.0]),
        think_ms=random.choice([20.0, 200.0, 800.0]),
        grace_ms=random.choice([200, 1000, 5000]),
        repeat_ms=random.choice([80, 500, 2000]),
        wild=random.random() < 0.25,
    )
