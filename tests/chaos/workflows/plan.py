"""A workflow as plain data, which the workers follow and the model interprets."""

from collections.abc import Iterator
from enum import Enum

from msgspec import Struct


class Ending(Enum):
    RETURN = "return"
    RAISE = "raise"
    RETRY = "retry"
    RETRY_AND_RETURN = "retry and return"  #: with `throw=False`
    LOOP = "loop"  #: the task replaces itself with an equal signature
    REPLACE = "replace"
    REPLACE_OTHER = "replace other"


REPLACING = (Ending.REPLACE, Ending.REPLACE_OTHER)


class FaultKind(Enum):
    PROCESS = "process"  #: kills a pool process, or the worker if its pool has none
    WORKER = "worker"
    RECOVERY = "recovery"  #: kills a process that sends a task on behalf of an earlier run
    NODE = "node"
    CUT = "cut"  #: resets connections for longer than their sessions last
    OUTAGE = "outage"  #: kills all workers, and moves the clocks forward before the next one starts
    SOFT_LIMIT = "soft-limit"
    HARD_LIMIT = "hard-limit"
    REQUEUING_LIMIT = "requeuing-limit"  #: a hard limit with `acks_on_failure_or_timeout=False`


TIME_LIMITS = (FaultKind.SOFT_LIMIT, FaultKind.HARD_LIMIT, FaultKind.REQUEUING_LIMIT)


class Resend(Enum):
    SIGNATURE = "same signature"
    FROZEN = "frozen workflow"
    TASK_ID = "same task ID"
    OPERATOR_RETRY = "operator's retry"
    REDRIVE = "redrive from celery.failed"
    UNPARK = "redrive of a parked task"


REPAIRS = (Resend.OPERATOR_RETRY, Resend.REDRIVE, Resend.UNPARK)
"""These resend only a failed task, which is the second element of the workflow's chain."""


class Script(Struct, frozen=True):
    """What one run of a task does."""

    ending: Ending = Ending.RETURN
    fault_point: int = 0
    """The step's fault occurs at this point of the run, or at none for 0. The first point is in the
    task's function. Each publish adds one before and one after it, and each stored state one.
    """
    seconds: float = 0


class Step(Struct, frozen=True, tag=True):
    """One call of a task. Its name starts with the number of its workflow and a dot."""

    name: str
    attempts: tuple[tuple[Script, ...], ...] = ((Script(),),)
    """The scripts for the first message and each retry or loop, in the order of its runs."""
    fault: FaultKind | None = None
    replacements: tuple[Node, ...] = ()  #: in the order of `REPLACING`
    links: tuple[Node, ...] = ()
    errback: Step | None = None
    child: Step | None = None  #: every run sends it with `delay()`
    is_immutable: bool = False
    is_direct: bool = False  #: an errback that Celery calls instead of sending it
    is_parked: bool = False  #: after a failure, its message stays in its queue
    is_fixed: bool = False  #: in the second round, it returns instead of raising

    def script(self, attempt: int, run: int) -> Script:
        """Return the script for a run. The last script of an attempt applies to all later runs."""
        scripts = self.attempts[attempt] if attempt < len(self.attempts) else (Script(),)
        return scripts[min(run, len(scripts) - 1)]


class Chain(Struct, frozen=True, tag=True):
    parts: tuple[Node, ...]


class Group(Struct, frozen=True, tag=True):
    parts: tuple[Node, ...]


class Chord(Struct, frozen=True, tag=True):
    header: Group
    body: Node


Node = Step | Chain | Group | Chord


class Workflow(Struct, frozen=True):
    number: int
    root: Node
    resend: Resend | None = None  #: how it is sent in the second round
    cancel_after: int | None = None  #: it is canceled once so many of its runs have started


def children_of(node: Node) -> list[tuple[str, Node]]:
    """Return the nodes directly below a node, each with its role."""
    if isinstance(node, Chord):
        return [("header", node.header), ("body", node.body)]
    if not isinstance(node, Step):
        return [("", part) for part in node.parts]
    others = {"errback": node.errback, "delay": node.child}
    return [
        *zip((each.value for each in REPLACING), node.replacements, strict=False),
        *(("link", link) for link in node.links),
        *((role, step) for role, step in others.items() if step),
    ]


def steps_in(node: Node) -> Iterator[Step]:
    if isinstance(node, Step):
        yield node
    for _, child in children_of(node):
        yield from steps_in(child)


def own_steps(node: Node) -> Iterator[Step]:
    """Yield the steps that lead to a node's result, which excludes links, errbacks and children."""
    if isinstance(node, Step):
        yield node
    for role, child in children_of(node):
        if role not in ("link", "errback", "delay"):
            yield from own_steps(child)


def has_chord(node: Node) -> bool:
    """A group counts too, because Celery turns most of them into chords."""
    return isinstance(node, Group) or any(has_chord(child) for _, child in children_of(node))


def describe(node: Node, role: str = "") -> list[str]:
    """Return an indented outline of a workflow."""
    text = _describe_step(node) if isinstance(node, Step) else type(node).__name__.lower()
    below = (line for role, child in children_of(node) for line in describe(child, role))
    return [f"{role}: {text}" if role else text, *(f"  {line}" for line in below)]


def _describe_step(step: Step) -> str:
    def describe_run(script: Script) -> str:
        has_fault = step.fault and script.fault_point
        return script.ending.value + (
            f" ({step.fault.value} at {script.fault_point})" if has_fault else ""
        )

    flags = [name[3:] for name in step.__struct_fields__ if getattr(step, name) is True]
    attempts = "; ".join(" / ".join(map(describe_run, scripts)) for scripts in step.attempts)
    return " ".join([step.name, *flags, f"[{attempts}]"])
