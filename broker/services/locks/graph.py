"""Renders the wait-for graph of locks as text or in Graphviz DOT format.

Each edge leads from a waiting owner to an owner that blocks it. The edge is solid if the blocker
holds the lock, and dashed if the blocker is ahead in the lock's queue.

Each shard detects and resolves the deadlocks among its own locks, so a cycle in this graph has one
of these causes:

- It spans domains on different shards, which cannot see each other's waits.
- It passes through a semaphore, where the release of any other permit can end the wait.
- It isn't real, because the shards reported their parts at different times.
"""

from collections.abc import Iterable

from broker.text.formatting import age_text, printable, process_text, timestamp_text
from broker.wire.locks import DeadlockView, Party, WaitEdge, Waits

Place = tuple[int, int]  #: (session, agent)


def party_text(party: Party) -> str:
    """Format a lock owner for display: its session, its agent and, if known, its process."""
    return f"session {party.session}, agent {party.agent}{process_text(party.pid, party.host)}"


def lock_text(domain: str, name: str) -> str:
    """Describe a lock by its name and domain."""
    return f"'{printable(name)}'" + (f" of domain '{printable(domain)}'" if domain else "")


def graph_text(waits: Waits) -> str:
    """Format each wait with the owners that block it, followed by any cycles."""
    if not waits.edges:
        return "no clients are waiting for a lock"
    lines: list[str] = []
    for (_, _, request), edges in sorted(_by_wait(waits.edges).items()):
        first = edges[0]
        lines.append(
            f"{party_text(first.waiter)} has waited {age_text(first.waited_ms / 1000)} for "
            f"{lock_text(first.domain, first.name)} ({first.mode}, request {request})"
        )
        lines += [f"  {_blocker_text(edge)}" for edge in edges]
    if waits.cut:
        lines.append("... and more; run `raftmq lock list --waiting` to see all of them")
    for circle in find_cycles(waits.edges):
        lines += ["", _cycle_text(circle)]
        lines += [
            f"  {party_text(edge.waiter)} waits for {lock_text(edge.domain, edge.name)}"
            for edge in circle
        ]
    return "\n".join(lines)


def deadlock_text(deadlock: DeadlockView) -> str:
    """Format a deadlock: when it was detected, its victim and the steps of its cycle."""
    lines = [
        f"{timestamp_text(deadlock.at_ms)}  aborted the request of {party_text(deadlock.victim)}"
    ]
    steps = deadlock.cycle
    for at, step in enumerate(steps):
        blocker = steps[(at + 1) % len(steps)]
        how = f"held with token {blocker.token}" if blocker.token else "requested earlier"
        lines.append(
            f"  {party_text(step.by)} waits for {lock_text(step.domain, step.name)} "
            f"({step.mode}), {how} by session {blocker.by.session}, agent {blocker.by.agent}"
        )
    return "\n".join(lines)


def graph_dot(waits: Waits) -> str:
    """Format the wait-for graph for Graphviz: `raftmq lock graph --dot | dot -Tsvg`."""
    parties = {
        _place(party): party for edge in waits.edges for party in (edge.waiter, edge.blocker)
    }
    numbers = {place: number for number, place in enumerate(sorted(parties))}
    circled = {
        (_place(edge.waiter), edge.request)
        for circle in find_cycles(waits.edges)
        for edge in circle
    }
    lines = ["digraph waits {", "  rankdir=LR;", "  node [shape=box];"]
    for place, number in numbers.items():
        party = parties[place]
        words = [f"session {party.session}, agent {party.agent}"]
        if party.host or party.pid:
            words.append(f"process {party.pid or '?'} on {party.host or '?'}")
        lines.append(f"  n{number} [label={_label(words)}];")
    for edge in waits.edges:
        ends = f"n{numbers[_place(edge.waiter)]} -> n{numbers[_place(edge.blocker)]}"
        words = [f"{edge.domain}/{edge.name}" if edge.domain else edge.name]
        words.append(f"{edge.mode}, {age_text(edge.waited_ms / 1000)}")
        style = "" if edge.token else ", style=dashed"
        colour = ", color=red" if (_place(edge.waiter), edge.request) in circled else ""
        lines.append(f"  {ends} [label={_label(words)}{style}{colour}];")
    if waits.cut:
        lines.append(f"  more [shape=plaintext, label={_label(['... and more'])}];")
    return "\n".join([*lines, "}"])


def find_cycles(edges: Iterable[WaitEdge]) -> list[list[WaitEdge]]:
    """Return the graph's cycles as lists of edges. Each waiter is in at most one cycle."""
    leads: dict[Place, list[WaitEdge]] = {}
    waiters: dict[Place, list[Place]] = {}
    for edge in edges:
        leads.setdefault(_place(edge.waiter), []).append(edge)
        waiters.setdefault(_place(edge.blocker), []).append(_place(edge.waiter))
    # An owner that isn't blocked by a waiting owner cannot be in a cycle. Once those are pruned,
    # every walk along the edges ends in a cycle.
    idle = [place for place in waiters if place not in leads]
    gone = set(idle)
    left = {place: len(out) for place, out in leads.items()}
    found: list[list[WaitEdge]] = []

    def leave() -> None:
        while idle:
            for waiter in waiters.get(idle.pop(), ()):
                left[waiter] -= 1
                if not left[waiter] and waiter not in gone:
                    gone.add(waiter)
                    idle.append(waiter)

    leave()
    for start in leads:
        while start not in gone:
            found.append(_walk(start, leads, gone))
            idle += [_place(edge.waiter) for edge in found[-1]]
            gone.update(idle)
            leave()
    return found


def _walk(place: Place, leads: dict[Place, list[WaitEdge]], gone: set[Place]) -> list[WaitEdge]:
    walked: list[WaitEdge] = []
    seen: dict[Place, int] = {}
    while place not in seen:
        seen[place] = len(walked)
        edge = next(edge for edge in leads[place] if _place(edge.blocker) not in gone)
        walked.append(edge)
        place = _place(edge.blocker)
    return walked[seen[place] :]


def _by_wait(edges: Iterable[WaitEdge]) -> dict[tuple[int, int, int], list[WaitEdge]]:
    waits: dict[tuple[int, int, int], list[WaitEdge]] = {}
    for edge in edges:
        waits.setdefault((*_place(edge.waiter), edge.request), []).append(edge)
    return waits


def _place(party: Party) -> Place:
    return party.session, party.agent


def _blocker_text(edge: WaitEdge) -> str:
    if not edge.token:
        return f"queued behind {party_text(edge.blocker)}"
    return f"held by {party_text(edge.blocker)}, token {edge.token}"


def _cycle_text(circle: list[WaitEdge]) -> str:
    domains = sorted({edge.domain for edge in circle})
    if len(domains) > 1:
        named = ", ".join(f"'{printable(domain)}'" for domain in domains)
        return (
            f"Deadlock across the domains {named}. These domains are on different shards, so the "
            "deadlock cannot be resolved automatically. If it persists, run `raftmq lock break` "
            "on one of these locks:"
        )
    return "Wait cycle, which resolves itself when any other holder releases a permit:"


def _label(words: Iterable[str]) -> str:
    """Quote lines as a DOT label. Backslashes are escaped because DOT interprets \\n and \\N."""
    plain = (printable(word).replace("\\", "\\\\").replace('"', '\\"') for word in words)
    return '"' + "\\n".join(plain) + '"'
