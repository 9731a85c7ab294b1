"""Lock commands and queries for golden scripts (see `script`).

lease 8.1 1 [ttl=1000]        close 8.2 1        lapse 8 1 renewals=3
lock 8.3 a x|s|p [limit=2] [agent=1] [lease=1] [wait=100|0] [delay=50] [note=n] [domain=d]
upgrade 8.4 a [wait=100]      downgrade 8.5 a    unlock 8.6 a [token=7]    (agent=, domain=)
giveup 8.7 4                  break 9.1 a [token=7]

locks [a ...]                 holders and waiters        waits        the wait-for graph
leases                        all leases                 asked 8.3    the state of a request
deadlocks                     recorded deadlocks
"""

from collections.abc import Iterator

from broker.core.shard.machine import ShardMachine
from broker.services.locks.machine import LockMachine
from broker.services.locks.views import lock_view, page_of, waits_of
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.locks import Cycle, LockOutcome, LocksQuestion, LockView, Mode, Party

VERBS = ("lease", "close", "lock", "upgrade", "downgrade", "unlock", "giveup", "break")
LOOKS = ("locks", "leases", "waits", "asked", "deadlocks")
_MODES = {"s": Mode.SHARED, "x": Mode.EXCLUSIVE, "p": Mode.PERMIT}
_NAMES = {mode: name for name, mode in _MODES.items()}


def parse(
    verb: str, head: tuple[int, int, int], plain: list[str], named: dict[str, str]
) -> c.LockOperation:
    """Return the command for a script line, given its verb and arguments."""
    number = {name: int(value) for name, value in named.items() if value.lstrip("-").isdigit()}
    agent, wait = number.get("agent", 0), number.get("wait", -1)
    lock = ("/", named.get("domain", ""), plain[0])
    match verb:
        case "lease":
            return c.LeaseOpen(*head, int(plain[0]), number.get("ttl", 1000))
        case "close":
            return c.LeaseClose(*head, int(plain[0]))
        case "lock":
            return c.LockAcquire(
                *head,
                number.get("lease", 1),
                *lock,
                mode=_MODES[plain[1]] if plain[1] in _MODES else int(plain[1]),
                limit=number.get("limit", 0),
                agent=agent,
                wait_ms=wait,
                delay_ms=number.get("delay", 0),
                note=named.get("note", ""),
            )
        case "upgrade" | "downgrade":
            mode = Mode.EXCLUSIVE if verb == "upgrade" else Mode.SHARED
            return c.LockConvert(*head, *lock, agent, number.get("mode", mode), wait)
        case "unlock":
            return c.LockRelease(*head, *lock, agent, number.get("token", 0))
        case "giveup":
            return c.LockCancel(*head, int(plain[0]))
        case _:
            assert verb == "break", verb
            return c.LockBreak(*head, *lock, number.get("token", 0))


def show(effect: e.LockNotification) -> str:
    told = f"told {effect.session}.{effect.request}: {LockOutcome(effect.outcome).name}"
    return f"{told} token {effect.token}{_cycle(effect.cycle)}"


def run_query(machine: ShardMachine, what: str, *words: str) -> Iterator[str]:
    """Yield the output lines of a query."""
    locks = machine[LockMachine]
    match what:
        case "locks":
            page = page_of(locks.registry, LocksQuestion("/", "", "", False, None, 100))
            for name in words or [view.name for view in page.locks]:
                lock = locks.registry.lock("/", "", name)
                yield f"{name}: free" if lock is None else _lock(lock_view(lock))
        case "leases":
            for lease in locks.leases():
                yield (
                    f"{lease.session}/{lease.id}: ttl {lease.ttl_ms}, {lease.renewals} renewals,"
                    f" {len(lease.holds)} held, {len(lease.waits)} waiting"
                )
        case "waits":
            for edge in waits_of(locks.registry, "/"):
                yield (
                    f"{edge.name}: {_party(edge.waiter)} wants {_name(edge.mode)},"
                    f" after {_party(edge.blocker)} token {edge.token}"
                )
        case "asked":
            session, request = map(int, words[0].split("."))
            outcome, token, cycle = locks.request(session, request)
            yield f"{outcome.name} token {token}{_cycle(cycle)}"
        case _:
            assert what == "deadlocks", what
            for found in locks.deadlocks():
                yield f"at {found.at_ms}: {found.session}.{found.request}{_cycle(found.cycle)}"


def _lock(view: LockView) -> str:
    holders = " ".join(
        _party(each.by) + (f"*{each.count}" if each.count > 1 else "") for each in view.holders
    )
    waiters = " ".join(f"{_party(each.by)}:{_name(each.mode)}" for each in view.waiters)
    form = f"{_name(view.mode)}{view.limit or ''}"
    delay = f" not before {view.free_at_ms}" if view.free_at_ms else ""
    return f"{view.name}: {form} [{holders}] < [{waiters}]{delay}"


def _party(party: Party) -> str:
    return f"{party.session}/{party.agent}"


def _name(mode: str) -> str:
    return _NAMES[Mode[mode.upper()]]


def _cycle(cycle: Cycle | None) -> str:
    if cycle is None:
        return ""
    turns = (
        f"{session}/{agent} wants {_NAMES[Mode(mode)]} of {name}, has {token}"
        for session, agent, _, name, mode, token in cycle
    )
    return f" ({'; '.join(turns)})"
