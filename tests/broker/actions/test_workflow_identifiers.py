"""Tests of the arguments that the list of workflows shows."""

import pytest

from broker.tasks.workflow_list.identity import identifiers_in

ID = "0b1e6c1e-5f0a-4c57-9f3e-2a6d8c4b7e10"


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        (f"(7, '{ID}') {{'page2': -3}}", ["7", ID, "page2=-3"]),
        (f"(UUID('{ID}'),) {{'user': UUID('{ID}'), 'n': 1}}", [ID, f"user={ID}", "n=1"]),
        ("('room 12', 4111111111111111, 1.5) {'token': '***', 'mail': 'a1@b.c'}", []),
        ("([1, 2], {'pin': 1234}) {'rows': [5], 'job': 6}", ["job=6"]),
        ("(3, 'a secret that Celery has cut at 12...", ["3"]),
        ("(not kept)", []),
        ("card 1234", []),
    ],
)
def test_only_whole_arguments_that_are_identifiers_are_shown(arguments, shown):
    assert list(identifiers_in(arguments)) == shown
