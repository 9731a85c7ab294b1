"""Applies a task's `ArgumentPolicy` to the error and the message of a run."""

import re
from collections.abc import Mapping
from typing import Any, Final

from kombu.serialization import loads

from kombu_transport.publishing.argument_policy import resolve_call

_FRAME: Final = re.compile(
    r'^  File "[^\n]*", line \d+, in [^\n]*\n(?:    [^\n]*\n)?', re.MULTILINE
)


def arguments_of(message: Any) -> tuple[Any, Any]:
    """Decode a new copy of a message's args and kwargs, which are empty if it is unreadable."""
    try:
        body = loads(message.body, message.content_type, message.content_encoding, message.accept)
        args, kwargs, _ = (body["args"], body["kwargs"], None) if type(body) is dict else body
    except Exception:  # noqa: BLE001  from any serializer
        return (), {}
    return args, kwargs


def secrets_of(request: Any) -> set[str]:
    """Return the values of a request's secret arguments."""
    arguments = request.args, request.kwargs
    if request.raftmq.lifecycle.runs_in_process:  # the task may have removed a secret from a dict
        arguments = arguments_of(request.message)
    policy, args, kwargs = resolve_call(request.task.app, request.task, *arguments)
    return policy.secrets_in(args, kwargs)


def carries_unkept_call(request: Any) -> bool:
    """Return whether a request's chain, chord or callbacks have a task that keeps no arguments.

    The arguments of those tasks are part of the request's message.
    """
    app, pending, seen = request.task.app, [request._payload[2]], set()
    while pending:
        value = pending.pop()
        if not isinstance(value, Mapping | list | tuple) or id(value) in seen:
            continue
        seen.add(id(value))
        match value:
            case {"task": str(name), "options": {}, **rest} if not rest.get("subtask_type"):
                policy, _, _ = resolve_call(app, app.tasks.get(name), (), {})
                if not policy.keeps_arguments:
                    return True
        pending += value.values() if isinstance(value, Mapping) else value
    return False


def frames_only(traceback: str, error_name: str) -> str:
    """Reduce a traceback to its source locations, without any exception messages."""
    frames = "".join(_FRAME.findall(traceback))
    return frames and f"Traceback (most recent call last):\n{frames}{error_name}\n"
