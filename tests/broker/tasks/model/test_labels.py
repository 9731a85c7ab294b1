"""Tests that each state of a task has one label everywhere."""

import json
import re

import pytest

from broker.actions.tasks.run_filters import STATES, parse_states
from broker.errors import ConfigError
from broker.tasks.model.labels import LABELS, label_of
from broker.tasks.model.status import Status, celery_state_name
from tests.support.cluster import ROOT


def test_dashboard_has_the_same_labels() -> None:
    rows = re.findall(r"^  (\[.*\]),$", (ROOT / "broker/dashboard/labels.js").read_text(), re.M)
    assert {label: tuple(values) for label, values in map(json.loads, rows)} == LABELS


def test_manual_has_the_same_labels() -> None:
    page = (ROOT / "docs/reference/task-history.md").read_text()
    section = page.partition("## State labels")[2].partition("\n#")[0]
    rows = re.findall(r"^\| ([a-z ]+) \|.*\| `(.*)` \|$", section, re.M)
    assert {label: tuple(values.split("`, `")) for label, values in rows} == LABELS


@pytest.mark.parametrize("status", list(Status)[: list(Status).index(Status.NOT_SENT)])
def test_status_has_one_label_under_both_of_its_names(status: Status) -> None:
    label = label_of(status.value)
    assert status.value in LABELS[label]
    # Celery stores an expected error as a failure.
    assert (
        celery_state_name(status, None) in LABELS["failed" if status is Status.EXPECTED else label]
    )


def test_state_filter_accepts_labels() -> None:
    for value, states in STATES.items():
        assert parse_states(value) == states
        assert set(parse_states(label_of(value))) >= set(states)
    assert parse_states("Expected error, lost retried") == parse_states("expected,lost,retry")
    with pytest.raises(ConfigError, match="'lostx' is not one of failed, succeeded"):
        parse_states("lostx")
