"""Lays out the steps that follow a task, from the Celery signatures in the task's JSON message.

Unlike a run's `followers`, the layout is complete, and includes the members of groups. It never
includes arguments, because only the application has the rules for masking them: they depend on its
settings and on each function's parameter names.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from broker.tasks.model import workflows
from broker.tasks.model.followers import header_id_of
from broker.tasks.model.status import Status
from broker.tasks.workflow import views
from broker.tasks.workflow.views import GROUP, TaskLine
from broker.wire.task_ends import Follower, sanitize_name

DEPTH_MAX: Final = 40
"""Maximum nesting of signatures. A chain of chords nests two levels for each chord."""


class Stage(NamedTuple):
    """A task, or the tasks of a group, that Celery sends after the previous stage."""

    kind: str  #: see `Step.kind`
    tasks: list[TaskLine]
    group_id: str = ""  #: the group that the tasks are members of


class Layout:
    """The stages that follow a task, in execution order."""

    def __init__(self, links: Any) -> None:
        """`links` is the third element of the task's message body, not yet validated."""
        self.is_complete = True
        self._seen: set[str] = set()
        self.stages = list(self._linked(links, 0, None))

    def _linked(self, links: Any, depth: int, bodies: list[Any] | None) -> Iterator[Stage]:
        """Yield the stages of a signature's chain, and then those of its chord's body.

        Every member of a group names the same body, so within a group it goes to `bodies` instead.
        """
        steps, body = workflows.parse_links(links)
        for signature in steps:
            yield from self._stages(signature, views.TASK_STEP, depth + 1, bodies)
        if body:
            if bodies is None:
                yield from self._stages(body, views.BODY_STEP, depth + 1, None)
            else:
                bodies.append(body)

    def _stages(
        self, signature: Any, kind: str, depth: int, bodies: list[Any] | None
    ) -> Iterator[Stage]:
        if not isinstance(signature, dict):
            return
        if depth > DEPTH_MAX:
            self.is_complete = False
            return
        node = workflows.parse_signature(signature)
        match node.kind:
            case workflows.CHAIN:
                for at, step in enumerate(node.parts):
                    yield from self._stages(
                        step, views.TASK_STEP if at else kind, depth + 1, bodies
                    )
            case workflows.GROUP:
                id = sanitize_name(node.options.get("task_id"))
                yield from self._group(id, node.parts, views.GROUP_STEP, depth, bodies)
            case workflows.CHORD:
                # The header's members may name the chord's own body, which is laid out here.
                id = header_id_of(node.header)
                yield from self._group(id, node.header, views.HEADER_STEP, depth, [])
                for body in node.parts:
                    yield from self._stages(body, views.BODY_STEP, depth + 1, bodies)
            case _:
                id = sanitize_name(node.options.get("task_id"))
                if id and id in self._seen:
                    return
                self._seen.add(id)
                is_member = node.options.get("group_index") is not None
                group_id = sanitize_name(node.options.get("group_id")) if is_member else ""
                yield Stage(kind, [_unsent(id, sanitize_name(signature.get("task")))], group_id)
        yield from self._linked(node.options, depth, bodies)

    def _group(
        self, id: str, members: Any, kind: str, depth: int, bodies: list[Any] | None
    ) -> Iterator[Stage]:
        found: list[Any] = [] if bodies is None else bodies
        tasks = [
            task
            for member in members
            for stage in self._stages(member, kind, depth + 1, found)
            for task in stage.tasks
        ]
        if tasks:
            yield Stage(kind, tasks, id)
        for body in found if bodies is None else ():
            yield from self._stages(body, views.BODY_STEP, depth + 1, None)


def stages_of_followers(followers: Iterable[Follower]) -> list[Stage]:
    """Return the stages that a run's record names, for a task whose message is unreadable."""
    return [
        Stage(views.GROUP_STEP, [])
        if each.task == GROUP
        else Stage(
            views.BODY_STEP if each.header_id else views.TASK_STEP,
            [_unsent(each.task_id, each.task)],
        )
        for each in followers
    ]


def _unsent(id: str, name: str) -> TaskLine:
    return TaskLine(task_id=id, task=name, state=Status.NOT_SENT)
