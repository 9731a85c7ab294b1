"""Tests for rendering the wait-for graph as text and DOT, and for finding its cycles."""

import re
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.services.locks.graph import deadlock_text, find_cycles, graph_dot, graph_text
from broker.wire.locks import CycleStep, DeadlockView, Party, WaitEdge, Waits
from tests.support.traced import events_of

NASTY = 'a"]; n9 -> n8 [label="\\N\n\x1b[2J\u202e→ö\\'


def party(session: int, **known: str) -> Party:
    return Party(session=session, agent=1, **known)


def edge(waiter: int, blocker: int, name: str = "a", domain: str = "", token: int = 5) -> WaitEdge:
    return WaitEdge(
        waiter=party(waiter),
        blocker=party(blocker),
        domain=domain,
        name=name,
        mode="exclusive",
        request=100 + waiter,
        since_ms=1_000,
        waited_ms=3_000,
        token=token,
    )


def test_text_lists_each_wait_once_with_all_blockers() -> None:
    waiter = Party(session=3, agent=1, host="host", pid="42")
    edges = [edge(3, 1), edge(3, 2, token=0), edge(4, 3, "b", "stock")]
    edges = [
        WaitEdge(
            **{name: getattr(each, name) for name in each.__struct_fields__} | {"waiter": waiter}
        )
        if each.waiter.session == 3
        else each
        for each in edges
    ]
    assert graph_text(Waits(edges=edges, deadlocks=[])).splitlines() == [
        "session 3, agent 1 (process 42 on host) has waited 3s for 'a' (exclusive, request 103)",
        "  held by session 1, agent 1, token 5",
        "  queued behind session 2, agent 1",
        "session 4, agent 1 has waited 3s for 'b' of domain 'stock' (exclusive, request 104)",
        "  held by session 3, agent 1, token 5",
    ]
    assert graph_text(Waits(edges=[], deadlocks=[])) == "no clients are waiting for a lock"
    assert "and more" in graph_text(Waits(edges=edges, deadlocks=[], cut=True))


def test_cross_domain_cycle_is_reported_with_remedy() -> None:
    waits = Waits(edges=[edge(1, 2, "a"), edge(2, 1, "b", "stock"), edge(3, 1)], deadlocks=[])
    text = graph_text(waits)
    assert "Deadlock across the domains '', 'stock'" in text
    assert "raftmq lock break" in text
    assert text.endswith(
        "  session 1, agent 1 waits for 'a'\n  session 2, agent 1 waits for 'b' of domain 'stock'"
    )
    assert graph_dot(waits).count("color=red") == 2


def test_dot_output_format() -> None:
    waits = Waits(edges=[edge(2, 1), edge(3, 2, "b", "stock", 0)], deadlocks=[], cut=True)
    assert graph_dot(waits).splitlines() == [
        "digraph waits {",
        "  rankdir=LR;",
        "  node [shape=box];",
        '  n0 [label="session 1, agent 1"];',
        '  n1 [label="session 2, agent 1"];',
        '  n2 [label="session 3, agent 1"];',
        '  n1 -> n0 [label="a\\nexclusive, 3s"];',
        '  n2 -> n1 [label="stock/b\\nexclusive, 3s", style=dashed];',
        '  more [shape=plaintext, label="... and more"];',
        "}",
    ]


STATEMENT = re.compile(
    r'  (?:n\d+(?: -> n\d+)?|more) \[(?:[a-z]+=(?:[a-z]+|"(?:[^"\\\n]|\\["\\n])*")(?:, )?)+\];'
)


@pytest.mark.slow
@given(st.text() | st.just(NASTY), st.text() | st.just(NASTY), st.text() | st.just(NASTY))
def test_quotes_and_control_characters_in_names_are_escaped(
    name: str, domain: str, host: str
) -> None:
    each = edge(2, 1, name, domain)
    known = Party(session=1, agent=1, host=host, pid=name)
    waits = Waits(
        edges=[
            WaitEdge(
                **{field: getattr(each, field) for field in each.__struct_fields__}
                | {"blocker": known}
            )
        ],
        deadlocks=[],
    )
    lines = graph_dot(waits).split("\n")
    assert len(lines) == 7
    for line in lines[3:-1]:
        assert STATEMENT.fullmatch(line), line
        assert line.isprintable()
    assert all(line.isprintable() for line in graph_text(waits).split("\n"))


def test_deadlock_text_lists_whole_cycle() -> None:
    steps = [
        CycleStep(by=party(1), domain="", name="a", mode="exclusive", token=9),
        CycleStep(by=party(2), domain="", name="b", mode="shared", token=8),
        CycleStep(by=party(3), domain="", name="c", mode="exclusive", token=0),
    ]
    told = DeadlockView(at_ms=1_700_000_000_000, victim=party(3), cycle=steps)
    assert deadlock_text(told).splitlines() == [
        "2023-11-14 22:13:20 UTC  aborted the request of session 3, agent 1",
        "  session 1, agent 1 waits for 'a' (exclusive), held with token 8 by session 2, agent 1",
        "  session 2, agent 1 waits for 'b' (shared), requested earlier by session 3, agent 1",
        "  session 3, agent 1 waits for 'c' (exclusive), held with token 9 by session 1, agent 1",
    ]


@given(st.lists(st.tuples(st.integers(1, 7), st.integers(1, 7)), max_size=20))
def test_cycle_search_finds_maximal_set_of_disjoint_cycles(pairs: list[tuple[int, int]]) -> None:
    edges = [edge(waiter, blocker) for waiter, blocker in pairs]
    found = find_cycles(edges)
    taken: list[int] = []
    for circle in found:
        assert all(each in edges for each in circle)
        ends = [(each.waiter.session, each.blocker.session) for each in circle]
        assert all(ends[at][1] == ends[(at + 1) % len(ends)][0] for at in range(len(ends)))
        taken += [waiter for waiter, _ in ends]
    assert len(taken) == len(set(taken))
    # The graph must be acyclic once the members of the reported cycles are removed.
    rest = {(waiter, blocker) for waiter, blocker in pairs if not {waiter, blocker} & set(taken)}
    while rest:
        ends_ = {blocker for _, blocker in rest} - {waiter for waiter, _ in rest}
        assert ends_, rest
        rest = {pair for pair in rest if pair[1] not in ends_}


@pytest.mark.slow
def test_cycle_search_is_linear_in_queue_length() -> None:
    edges = [edge(number + 1, number) for number in range(1, 20_000)]
    assert find_cycles(edges) == []
    assert len(find_cycles([*edges, edge(1, 20_000)])) == 1
    small, large = (events_of(partial(find_cycles, edges[:count]))["line"] for count in (200, 2000))
    assert large < 11 * small
