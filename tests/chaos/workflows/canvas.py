"""Turns a plan into Celery's signatures."""

from celery import Celery, chain, chord, group
from celery.canvas import Signature

from tests.chaos.workflows.plan import Chain, Chord, FaultKind, Node, Step

QUEUES = MAIN, PARKING = "celery", "parking"
"""The second queue keeps the messages that workers reject."""
TASK, REJECTING_TASK, DIRECT_ERRBACK = "step", "rejecting step", "direct errback"
TIME_LIMIT_S = 1.0
_LIMIT_OPTIONS = {
    FaultKind.SOFT_LIMIT: "soft_time_limit",
    FaultKind.HARD_LIMIT: "time_limit",
    FaultKind.REQUEUING_LIMIT: "time_limit",
}


def build(app: Celery, node: Node) -> Signature:
    if isinstance(node, Step):
        return _build_step(app, node)
    if isinstance(node, Chord):
        return chord(build(app, node.header), build(app, node.body), app=app)
    parts = [build(app, part) for part in node.parts]
    return chain(*parts) if isinstance(node, Chain) else group(parts, app=app)


def stamp(signature: Signature, name: str) -> Signature:
    """Stamp the signatures of every second workflow. `name` starts with its number.

    Celery keeps the names of stamps in a set, whose order depends on the worker's hash seed.
    """
    if int(name.partition(".")[0]) % 2:
        signature.stamp(customer="c1", order="o1", region="r1", source=name)
    return signature


def _build_step(app: Celery, step: Step) -> Signature:
    task, options = DIRECT_ERRBACK if step.is_direct else TASK, {}
    if step.is_parked or step.fault is FaultKind.REQUEUING_LIMIT:
        task = REJECTING_TASK
    if step.fault in _LIMIT_OPTIONS:
        options[_LIMIT_OPTIONS[step.fault]] = TIME_LIMIT_S
    signature = app.signature(task, (), {"name": step.name}, options, immutable=step.is_immutable)
    for link in step.links:
        signature.link(build(app, link))
    if step.errback:
        signature.link_error(build(app, step.errback))
    return signature
