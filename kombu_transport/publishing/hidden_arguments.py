"""Protection for arguments that the sender hid with `argsrepr` and `kwargsrepr`.

When Celery sends a task without these headers, as it does for a retry, it recomputes them from the
real arguments. The task history, its search and queue listings would then expose the arguments.
"""

from typing import Any, Final

from broker.wire.plain_values import escape_surrogates

REPR_HEADERS: Final = ("argsrepr", "kwargsrepr")
CHORD_UNLOCK: Final = "celery.chord_unlock"

_PUNCTUATION: Final = str.maketrans("", "", "()[],'\"\\ ")
"""Characters ignored in comparisons, because serialization turns tuples into lists."""
_LONG_CHARS: Final = 256


def keep_hidden(app: Any, request: Any, retry: Any) -> None:
    """Copy `argsrepr` and `kwargsrepr` from the running request to its retry signature.

    The headers are copied only if the request hid any arguments. Both are copied in that case,
    because a secret may have moved from `args` to `kwargs`. Options passed to `retry()` take
    precedence.
    """
    if _hides_arguments(app, request):
        for name in REPR_HEADERS:
            if retry.options.get(name) is None:
                retry.options[name] = request.get(name)


def _hides_arguments(app: Any, request: Any) -> bool:
    """Return whether `argsrepr` or `kwargsrepr` was customized. False positives are harmless."""
    default = app.amqp.as_task_v2(request.id, "", request.args, request.kwargs).headers
    return any(
        (shown := request.get(name)) is not None
        and _comparable(shown) != _comparable(default[name])
        for name in REPR_HEADERS
    )


def is_same_repr(shown: object, default: str) -> bool:
    """Return whether a header is Celery's own `repr`, rather than one that hides something.

    Serialization changes a few characters, and with them the place where a long one is truncated.
    """
    short, long = sorted((_comparable(shown), _comparable(default)), key=len)
    return short == long or (len(short) > _LONG_CHARS and long.startswith(short.rstrip(".{}:")))


def _comparable(shown: object) -> str:
    return escape_surrogates(str(shown)).translate(_PUNCTUATION)


def without_chord_arguments(headers: dict[str, Any]) -> dict[str, Any]:
    """Return `celery.chord_unlock` headers whose `argsrepr` shows only the group id.

    The task's second argument is the signature of the chord body, which can contain hidden
    arguments.
    """
    group_id, _, _ = str(headers.get("argsrepr")).lstrip("([").partition(",")
    return {**headers, "argsrepr": f"({group_id}, ...)"}
