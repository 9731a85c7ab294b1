"""Keeps arguments hidden with `argsrepr` and `kwargsrepr` out of messages that Celery creates.

Celery computes both headers from the real arguments whenever it sends a task without them, as it
does for a retry. The history, its search and the queue listings display these headers.
"""

from __future__ import annotations

from typing import Any, Final

from broker.wire.plain_values import escape_surrogates

REPR_HEADERS: Final = ("argsrepr", "kwargsrepr")
CHORD_UNLOCK: Final = "celery.chord_unlock"

_PUNCTUATION: Final = str.maketrans("", "", "()[],'\"\\ ")
"""Ignored when comparing, because serialization turns tuples into lists."""


def keep_hidden(app: Any, request: Any, retry: Any) -> None:
    """Give the signature of a retry the `argsrepr` and `kwargsrepr` of the running request.

    A retry with new arguments displays them, unless the request hid any of its own. Both headers
    are then kept, because a secret may have moved from `args` to `kwargs`. Options that were passed
    to `retry()` take precedence.
    """
    if _hides_arguments(app, request):
        for name in REPR_HEADERS:
            if retry.options.get(name) is None:
                retry.options[name] = request.get(name)


def _hides_arguments(app: Any, request: Any) -> bool:
    """Whether a header differs from Celery's default. A false positive only repeats the header."""
    default = app.amqp.as_task_v2(request.id, "", request.args, request.kwargs).headers
    return any(
        (shown := request.get(name)) is not None
        and _comparable(shown) != _comparable(default[name])
        for name in REPR_HEADERS
    )


def _comparable(shown: object) -> str:
    return escape_surrogates(str(shown)).translate(_PUNCTUATION)


def without_chord_arguments(headers: dict[str, Any]) -> dict[str, Any]:
    """Return the headers of `celery.chord_unlock` with only the group id as its arguments.

    Its second argument is the signature of the chord's body, including hidden arguments.
    """
    group_id, _, _ = str(headers.get("argsrepr")).lstrip("([").partition(",")
    return {**headers, "argsrepr": f"({group_id}, ...)"}
