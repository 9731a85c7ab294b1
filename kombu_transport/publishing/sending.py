"""Marks the extent of a call that sends a task. See `task_call` for what such a call does.

Applications on other brokers use this module too, so it must not import the rest of RaftMQ.
"""

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

from kombu_transport.publishing.router_headers import keeping_route_headers
from kombu_transport.publishing.steps import STEPS, current_steps
from kombu_transport.runtime.progress import confirm_progress
from kombu_transport.runtime.thread_parents import add_inherited_parent

SENDING: Final[ContextVar[Sending | None]] = ContextVar("raftmq_sending", default=None)

GROUP: Final[ContextVar[Any]] = ContextVar("raftmq_group", default=None)
"""The `GroupSend` in progress. It is unset for generators, routers and signal handlers, whose own
tasks are not members.
"""

IS_BEAT: Final = ContextVar("raftmq_beat", default=False)
"""Whether this context runs a beat scheduler, which skips a task that it cannot send."""

_TASK_ID_AT: Final = 5  #: its position among the arguments of `send_task`


class Sending:
    """A block whose broker requests belong to one `TaskCall`, which the first of them creates."""

    __slots__ = ("_token", "app", "call", "held", "links", "options", "step")

    def __init__(self, app: Any, options: Mapping[str, Any], call: Any = None) -> None:
        self.app, self.options, self.call = app, options, call
        self.held: Any = None  #: see `TaskCall`
        self.step: tuple[str, int] | None = None  #: a task ID, and its message's step ID
        self.links: tuple[str, dict[str, Any]] | None = None  #: a task ID, and its body's links

    def __enter__(self) -> Sending:
        self._token = SENDING.set(self)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        SENDING.reset(self._token)
        if isinstance(error, Exception) and self.call is not None:
            self.call.explain(error)


def sending_once(send_task: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(send_task)
    def send_in_one_call(self: Any, /, *args: Any, **options: Any) -> Any:
        if (group := GROUP.get()) is None:
            return send(self, args, options, None)
        with GROUP.set(None):
            if len(args) > _TASK_ID_AT + 1 or not group.includes(self, options.get("producer")):
                return send(self, args, options, None)
            options["producer"] = group.producer  # Celery does not pass it to chains and chords
            return send(self, args, options, group.held)

    def send(self: Any, args: tuple[Any, ...], options: dict[str, Any], held: Any) -> Any:
        if "x-unique-task" in (options.get("headers") or ()):  # the route may name its tenant
            options = keeping_route_headers(self, options)
        if len(args) <= _TASK_ID_AT:  # otherwise, the parent may be among them
            add_inherited_parent(options)
        confirm_progress()
        with Sending(self, options) as sending:
            sending.held = held
            if (steps := current_steps()) is None:
                return send_task(self, *args, **options)
            task = str(args[0] if args else options.get("name"))
            if len(args) <= _TASK_ID_AT:
                options["task_id"] = options.get("task_id") or steps.draw(task)
            task_id = str(options.get("task_id") or args[_TASK_ID_AT])
            sending.step = task_id, steps.next_step(task, task_id)
            with STEPS.set(None):  # routers and signal handlers are the application's code
                return send_task(self, *args, **options)

    return send_in_one_call
