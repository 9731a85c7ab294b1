"""Tests for finding a task's dependents in the body of its message."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.tasks.model.followers import followers_in
from broker.wire.task_ends import EndState, Follower, TaskEnd, decode_end, encode_end


def signature(id: str, **options: Any) -> dict[str, Any]:
    return {"task": f"shop.{id}", "options": {"task_id": id, **options}, "subtask_type": None}


def test_chord_body_refers_to_its_header_group() -> None:
    links = {"chain": None, "chord": signature("sum")}
    assert followers_in(links, "g") == (Follower("sum", "shop.sum", "g"),)


def test_chain_in_chord_header_yields_its_tasks_and_chord_body() -> None:
    last = signature("c", group_id="g", group_index=4, chord=signature("sum"))
    assert followers_in({"chain": [last, signature("b")]}, "") == (
        Follower("b", "shop.b"),
        Follower("c", "shop.c", "", "g", 4),
        Follower("sum", "shop.sum", "g"),
    )


def test_long_chain_is_reduced_to_first_and_last_tasks() -> None:
    chain = [signature(str(step)) for step in reversed(range(1000))]
    ids = [each.task_id for each in followers_in({"chain": chain}, "")]
    assert ids == ["0", "1", "2", "997", "998", "999"]


@pytest.mark.parametrize("links", [None, 3, "chord", {}, {"chain": 1, "chord": "x"}])
def test_malformed_links_have_no_followers(links: Any) -> None:
    assert followers_in(links, "g") == ()


def test_self_referencing_signature_terminates() -> None:
    body = signature("sum")
    body["options"] |= {"chord": body, "chain": [body] * 6}
    assert [each.task_id for each in followers_in({"chord": body}, "g")] == ["sum"]


NAMES = (
    "chain chord options kwargs task task_id group_id group_index subtask_type tasks header body"
)
VALUES = st.recursive(
    st.sampled_from([None, -5, 1 << 70, "chain", "chord", "\udce9" * 300]),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(NAMES.split()), inner),
)


@pytest.mark.slow
@given(VALUES, VALUES)
def test_followers_are_always_encodable(value: Any, other: Any) -> None:
    links = {"chain": [value, signature(str(other), group_index=value)], "chord": other}
    end = TaskEnd("t", "id", EndState.SUCCESS, followers=followers_in(links, "g"))
    assert decode_end(encode_end(end)) == end
