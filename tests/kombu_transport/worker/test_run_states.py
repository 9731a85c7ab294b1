"""Checks the table of run states for every order of events, including those that cannot occur."""

from typing import NamedTuple

import pytest

from kombu_transport.runtime import run_states
from kombu_transport.runtime.run_states import Effect, Event, Phase, RunState, Settlement

FINAL = {Phase.SETTLED, Phase.FINALIZED, Phase.UNTRACKED}
DURABLE = {Event.HANDLED, Event.WRITE_STORED, Event.FINALIZED}
OWNER_EVENTS = {
    Phase.RECEIVED: {Event.DISPATCH},
    Phase.DISPATCHED: {Event.START, Event.START_ACKNOWLEDGED, Event.KILLED},
    Phase.RUNNING: {Event.RETURN, Event.KILLED},
    Phase.STOPPING: {Event.RETURN, Event.REVOKE},
    Phase.REPORTING: {Event.HANDLED, Event.WRITE_PENDING, Event.FINALIZE},
    Phase.AWAITING_RESULT: {Event.WRITE_STORED, Event.RELEASE, Event.FINALIZE},
    Phase.FINISHED: {Event.ACK, Event.DROP, Event.REQUEUE},
    Phase.FINALIZING: {Event.FINALIZED, Event.PASS_ON},
}
"""The events of which one is certain to follow in each phase."""


class History(NamedTuple):
    """What the invariants need to know about the events that led to a state."""

    state: RunState = RunState()
    settlements: int = 0
    starts: int = 0
    outcomes: int = 0
    finalizations: int = 0
    is_dispatched: bool = False
    is_durable: bool = False
    is_adopted: bool = False
    has_slot: bool = True
    requested: Settlement | None = None

    def after(self, event):
        if (step := run_states.advance(self.state, event)) is None:
            return self
        state, effects = step
        assert state.phase is not self.state.phase or Effect.SETTLE not in effects

        def enters(phase):
            return state.phase is phase and self.state.phase is not phase

        return History(
            state,
            min(2, self.settlements + (Effect.SETTLE in effects) + (event is Event.ADOPTED)),
            min(2, self.starts + enters(Phase.RUNNING)),
            min(2, self.outcomes + enters(Phase.REPORTING)),
            min(2, self.finalizations + enters(Phase.FINALIZING)),
            self.is_dispatched or event is Event.DISPATCH,
            self.is_durable or event in DURABLE,
            self.is_adopted or event is Event.ADOPTED,
            self.has_slot and not {Effect.FREE_SLOT, Effect.SETTLE} & set(effects),
            Settlement.DROP
            if event is Event.DEAD_LETTER
            else self.requested or run_states.REQUESTS.get(event),
        )


@pytest.fixture(scope="module")
def histories():
    seen, unvisited = {History()}, [History()]
    while unvisited:
        history = unvisited.pop()
        for later in {history.after(event) for event in Event} - seen:
            seen.add(later)
            unvisited.append(later)
    assert {each.state.phase for each in seen} == set(Phase)
    return seen


def test_delivery_is_settled_exactly_once(histories):
    for each in histories:
        assert each.settlements == (each.state.phase in FINAL), each


def test_final_phases_ignore_every_event(histories):
    for each in histories:
        if each.state.phase in FINAL:
            assert {each.after(event) for event in Event} == {each}


def test_delivery_has_at_most_one_run_outcome_and_finalization(histories):
    for each in histories:
        assert max(each.starts, each.outcomes, each.finalizations) <= 1, each


def test_message_is_not_removed_before_its_outcome_is_durable(histories):
    for each in histories:
        is_removed = each.state.settlement in (Settlement.ACK, Settlement.DROP)
        if each.state.phase in FINAL and is_removed and each.is_dispatched:
            assert each.is_durable or each.is_adopted, each


def test_first_requested_settlement_is_carried_out(histories):
    for each in histories:
        if each.requested and each.state.settlement <= Settlement.REQUEUE_CRASHED:
            assert each.state.settlement is each.requested, each


def test_waiting_for_a_result_or_a_backend_occupies_no_slot(histories):
    for each in histories:
        assert not (each.state.phase is Phase.AWAITING_RESULT and each.has_slot), each
        if each.state.phase is Phase.FINALIZING:
            assert not each.after(Event.DEFER).has_slot, each


def test_outcome_is_not_replaced_by_a_revocation_or_a_withdrawal(histories):
    for each in histories:
        if each.outcomes:
            assert each.after(Event.REVOKE) == each
        if each.starts:
            assert each.after(Event.WITHDRAW) == each


def test_every_delivery_is_settled_unless_it_was_canceled(histories):
    def check(history, steps_left):
        if (phase := history.state.phase) not in (*FINAL, Phase.CANCELED):
            assert steps_left, history
            for event in OWNER_EVENTS[phase]:
                later = history.after(event)
                assert later.state.phase is not phase, (history, event)
                check(later, steps_left - 1)

    for each in histories:
        check(each, len(Phase))
