"""A model of one task's message, result, claim and workflow, for trying every order of events.

Runs follow Celery's tracer, and finalizations follow the real decision. Each is a generator that
yields its operations on the `Cluster`, so a fault or another actor can come between any two. An
actor is identified by the answers that it has received, which makes equal states comparable.
"""

from functools import cache
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
from celery.app.task import Context

from broker.wire.task_ends import EndState
from kombu_transport.message import QUEUE_PROPERTY, RUN_PROPERTY
from kombu_transport.worker.outcome import claims, decision
from kombu_transport.worker.outcome.decision import ClaimVerdict
from kombu_transport.worker.outcome.facts import (
    Abilities,
    Claim,
    DecisionCause,
    Facts,
    Origin,
    PlanStep,
    Read,
    Settle,
    Stored,
    TaskOutcome,
)
from kombu_transport.worker.step_keys import message_key

ENDINGS = (EndState.SUCCESS, EndState.FAILURE, EndState.RETRY)
VALUE = (b"", "", "")
BROKER_READS = (
    Read.OUTCOME_FROM_NEXT_STEP,
    Read.CLAIM,
    Read.CLAIM_LOSS,
    Read.HAS_OTHER_MESSAGE,
    Read.HAS_QUEUED_CONTINUATION,
    Read.HAS_RETRY_RUN,
    Read.NEXT_STEP_STATE,
)
"""These use the session that has received the message, so they fail once it has ended."""


class Scenario(NamedTuple):
    backend: Abilities
    is_guarded: bool
    is_late: bool
    is_part: bool
    crashes: int
    cuts: int


class Cluster(NamedTuple):
    claims: tuple = ()  #: (key, value) pairs
    state: str = "PENDING"
    done: frozenset = frozenset()  #: what has been sent, counted or called. Step IDs make it a set
    is_settled: bool = False
    needless_runs: int = 0  #: those that began although the task was known to have ended


class Actor(NamedTuple):
    token: int  #: also the number of its delivery
    ending: EndState  #: of the task's function, if this delivery runs it
    answers: tuple = ()


class World(NamedTuple):
    cluster: Cluster
    holder: Actor | None  #: has the message
    cut_off: Actor | None  #: has lost the message, but goes on
    deliveries: int
    crashes: int
    cuts: int


# --- actors -------------------------------------------------------------------------------


def _deliver(scenario: Scenario, token: int, ending: EndState):
    facts = Facts(
        DecisionCause.REDELIVERED if scenario.is_late else DecisionCause.WORKER_LOST,
        TaskOutcome("FAILURE", end=EndState.LOST),
        scenario.backend,
        is_guarded=scenario.is_guarded,
        is_late=scenario.is_late,
        is_part=scenario.is_part,
        has_links=True,
        deliveries=token,
    )
    may_run = token == 1 or (scenario.is_late and not (yield from decision.has_ended(facts)))
    if may_run and (yield from _run(scenario, token, ending)):
        return
    plan = yield from decision.decide(facts)
    for step in plan.steps:
        yield from _carry_out(step, plan.outcome, scenario)
    if plan.outcome.state == "FAILURE":
        yield "do", "keep"
    assert plan.settle in (Settle.REMOVE, Settle.REQUEUE)
    yield "settle", plan.settle is Settle.REMOVE, PlanStep.RELEASE_CLAIM in plan.steps


def _run(scenario: Scenario, token: int, ending: EndState):
    """Return False if the worker must finalize the task instead."""
    yield ("begin",)
    has_failed = ending is EndState.FAILURE
    if scenario.is_guarded:
        winner = yield "claim", Claim(not has_failed, token, VALUE, ending)
        verdict = decision.judge(winner, token, has_failed=has_failed)
        if verdict is ClaimVerdict.COMPLETE_EARLIER:
            return False
        if verdict is not ClaimVerdict.CONTINUE:
            yield "settle", True, False
            return True
    if ending is EndState.RETRY:
        yield "store", "RETRY"
        yield "do", "retry"
    elif has_failed:
        yield from _carry_out(PlanStep.STORE, TaskOutcome("FAILURE"), scenario)
        yield "do", "errbacks"
    else:
        yield "do", "successors"
        yield from _carry_out(PlanStep.STORE, TaskOutcome("SUCCESS"), scenario)
    yield "settle", True, True
    return True


def _carry_out(step: PlanStep, outcome: TaskOutcome, scenario: Scenario):
    stores = step in (PlanStep.STORE, PlanStep.STORE_ALONE)
    if stores:
        yield "store", outcome.state
    if (stores or step is PlanStep.COUNT) and scenario.is_part:
        yield "do", "count loss" if outcome.end is EndState.LOST else "count"
    if step in (PlanStep.STORE, PlanStep.FAIL_REST) and outcome.state == "FAILURE":
        yield "do", "fail the rest"
    if step in _ACTIONS:
        yield "do", _ACTIONS[step]


_ACTIONS = {
    PlanStep.SEND_SUCCESSORS: "successors",
    PlanStep.SEND_CLAIMED: "retry",
    PlanStep.CALL_ERRBACKS: "errbacks",
    PlanStep.REPAIR_CHORDS: "repair",
}


def next_operation(scenario: Scenario, actor: Actor):
    steps = _deliver(scenario, actor.token, actor.ending)
    try:
        operation = next(steps)
        for answer in actor.answers:
            operation = steps.send(answer)
    except StopIteration:
        return None
    return operation


# --- the cluster --------------------------------------------------------------------------


def _context(token: int) -> Context:
    return Context(
        id="task", properties={QUEUE_PROPERTY: "q", RUN_PROPERTY: (1, 1)}, fencing_token=token
    )


@cache
def _claim(stored: tuple, token: int, claim: Claim | None):
    values = dict(stored)

    def put(key, value, **_):
        return key not in values and bool(values.setdefault(key, value))

    client = SimpleNamespace(results=SimpleNamespace(get=values.get, put=put))
    winner = claims.decide(client, _context(token), claim)
    return tuple(values.items()), winner


def _apply(scenario: Scenario, cluster: Cluster, actor: Actor, operation, has_message: bool):
    """Return the changed cluster and the answer."""
    match operation:
        case ("begin",):
            winner = _claim(cluster.claims, actor.token, None)[1]
            is_known = scenario.backend.names_runs and cluster.state in ("SUCCESS", "FAILURE")
            has_ended = is_known or (winner is not None and not winner.is_lost)
            return cluster._replace(needless_runs=cluster.needless_runs + has_ended), None
        case ("claim", claim):
            stored, winner = _claim(cluster.claims, actor.token, claim)
            return cluster._replace(claims=stored), winner
        case ("store", state):
            is_kept = cluster.state == "SUCCESS" or (state, cluster.state) == ("RETRY", "FAILURE")
            return cluster if is_kept else cluster._replace(state=state), None
        case ("do", action):
            return cluster._replace(done=cluster.done | {action}), None
        case ("settle", is_removed, releases):
            if has_message and is_removed and releases:
                cluster = cluster._replace(claims=_released(cluster.claims, actor.token))
            return cluster._replace(
                is_settled=cluster.is_settled or (has_message and is_removed)
            ), None
        case Read.CLAIM_LOSS:
            stored, winner = _claim(cluster.claims, actor.token, Claim(False, actor.token))
            return cluster._replace(claims=stored), None if winner.is_lost else winner
    return cluster, _read(scenario, cluster, actor, operation)


def _released(stored: tuple, token: int) -> tuple:
    key, values = message_key(_context(token)), dict(stored)
    values.pop(key, None)
    if token > 1:
        values[key] = msgspec.msgpack.encode(Claim(False, token, outcome=EndState.IGNORED))
    return tuple(values.items())


def _read(scenario: Scenario, cluster: Cluster, actor: Actor, read: Read):
    match read:
        case Read.CLAIM:
            return _claim(cluster.claims, actor.token, None)[1]
        case Read.CLAIMED_OUTCOME:
            end = [each for each in actor.answers if isinstance(each, Claim)][-1].outcome
            return TaskOutcome("PENDING" if end is EndState.RETRY else end.name, end=end)
        case Read.RESULT if scenario.backend.is_readable and cluster.state != "PENDING":
            origin = Origin.OWN if scenario.backend.names_runs else Origin.LIKELY_OWN
            return Stored(TaskOutcome(cluster.state), origin)
        case Read.RESULT:
            return Stored()
        case Read.HAS_OTHER_MESSAGE | Read.HAS_QUEUED_CONTINUATION | Read.HAS_RETRY_RUN:
            return "retry" in cluster.done
        case Read.OUTCOME_FROM_NEXT_STEP:
            has_sent = "successors" in cluster.done
            return TaskOutcome("SUCCESS", end=EndState.SUCCESS) if has_sent else None
        case Read.NEXT_STEP_STATE:
            return "RECEIVED" if "successors" in cluster.done else "PENDING"
    assert read in (Read.ADOPT_RUN, Read.RECENT_END, Read.RUNS_ELSEWHERE)
    return None


# --- the search ---------------------------------------------------------------------------


def final_clusters(scenario: Scenario) -> set[Cluster]:
    """Return every state in which the message is settled and no run is left."""
    start = World(Cluster(), None, None, 0, scenario.crashes, scenario.cuts)
    operation_of = cache(lambda actor: next_operation(scenario, actor))
    seen, unexplored, finals = {start}, [start], set()
    while unexplored:
        world = unexplored.pop()
        if not (following := set(_following(scenario, world, operation_of))):
            finals.add(world.cluster)
        unexplored += following - seen
        seen |= following
    return finals


def _following(scenario: Scenario, world: World, operation_of):
    if world.holder is None and not world.cluster.is_settled:
        token = world.deliveries + 1
        assert token <= 2 + scenario.crashes + scenario.cuts, f"endless redelivery: {world}"
        for ending in ENDINGS if token == 1 or scenario.is_late else ENDINGS[:1]:
            yield world._replace(holder=Actor(token, ending), deliveries=token)
    for role in ("holder", "cut_off"):
        if (actor := getattr(world, role)) is not None:
            if (operation := operation_of(actor)) in BROKER_READS and role == "cut_off":
                yield world._replace(cut_off=None)
                continue
            cluster, answer = _apply(scenario, world.cluster, actor, operation, role == "holder")
            actor = actor._replace(answers=(*actor.answers, answer))
            yield world._replace(cluster=cluster, **{role: operation_of(actor) and actor})
    if world.holder is not None and world.crashes:
        yield world._replace(holder=None, crashes=world.crashes - 1)
    if world.holder is not None and world.cuts and world.cut_off is None:
        yield world._replace(holder=None, cut_off=world.holder, cuts=world.cuts - 1)
