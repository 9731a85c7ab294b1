"""Hashes the arguments of a call whose `repr` is truncated, so that an erasure can find its run.

Celery's `repr` has three levels and about 1,024 characters. The worker does this rather than the
node, because it has the decoded arguments and the task's `ArgumentPolicy`, and because a node's
single thread would be the bottleneck. Masked arguments are left out.
"""

import os
from collections.abc import Mapping
from typing import Any, Final

from celery.utils.saferepr import saferepr

from broker.text.hashed_text import TextHasher
from broker.wire.features import Release
from broker.wire.plain_values import escape_surrogates
from broker.wire.task_ends import END_BYTES_MAX
from kombu_transport.publishing.argument_policy import ArgumentPolicy, resolve_call
from kombu_transport.publishing.hidden_arguments import is_same_repr
from kombu_transport.publishing.secret_values import VALUES_MAX, mask_values, secret_values
from kombu_transport.worker.recording.run_privacy import arguments_of

CHARS_MAX: Final = 32 << 10
"""Total length of the distinct values and keys that are hashed."""
ITEMS_MAX: Final = 10_000
"""Number of values that are visited, whether or not they are distinct."""
_BYTES_MAX: Final = END_BYTES_MAX * 3 // 4

_hasher: Final = TextHasher(os.urandom(16))


def hash_arguments(request: Any) -> bytes | None:
    """Return the `HashedText.whole` of a request, or None if it must not be recorded."""
    if request.message.delivery.consumer.channel._io.core.enabled < Release.V0_6:
        return None  # an older node would drop the record
    arguments = request.args, request.kwargs
    if request.raftmq.lifecycle.runs_in_process:  # the task may have changed them
        arguments = arguments_of(request.message)
    app = request.task.app
    policy, args, kwargs = resolve_call(app, request.task, *arguments)
    if not _has_default_repr(app, policy, request.request_dict, args, kwargs):
        return None  # the sender hid something
    return hash_values(policy, args, kwargs)


def _has_default_repr(
    app: Any, policy: ArgumentPolicy, headers: Mapping[str, Any], args: Any, kwargs: Any
) -> bool:
    levels = app.conf.task_repr_maxlevels
    default = {
        "argsrepr": saferepr(tuple(args), app.amqp.argsrepr_maxsize, levels),
        "kwargsrepr": saferepr(kwargs, app.amqp.kwargsrepr_maxsize, levels),
    }
    policy.redact(default, args, kwargs)
    return all(is_same_repr(headers.get(n), default[n]) for n in ("argsrepr", "kwargsrepr"))


def hash_values(policy: ArgumentPolicy, args: Any, kwargs: Any) -> bytes | None:
    """Hash the distinct values and keys of a call. Beyond a limit, short ones take precedence."""
    texts, secret, is_partial = _collect(policy, args, kwargs)
    if len(values := secret_values(policy.names, secret, ())) > VALUES_MAX:
        return None
    lines, chars = [], 0
    for text in sorted(texts, key=len):
        if (chars := chars + len(text) + 1) > CHARS_MAX:
            is_partial = True
            break
        if ":" in text or "=" in text:
            text = policy.names.mask_named(text)
        lines.append(text)
    whole = escape_surrogates(mask_values("\n".join(lines), values))
    data = _hasher.encode(whole, is_partial=is_partial)
    if len(data) > _BYTES_MAX:  # in scripts without spaces, each character has its own hash
        whole = whole[: whole.rfind("\n", 0, _BYTES_MAX // 8) + 1]
        data = _hasher.encode(whole, is_partial=True)
    return data


def _collect(policy: ArgumentPolicy, args: Any, kwargs: Any) -> tuple[set[str], list[Any], bool]:
    """Return a call's values and keys as strings, its secrets, and whether any were left out."""
    texts: set[str] = set()
    keys: dict[Any, bool] = {}  #: whether each is the name of a secret
    secret = policy._secret_arguments(args, kwargs)
    values = [each for at, each in enumerate(args) if at not in policy.positions]
    values.append({} if policy.has_secret_kwargs else kwargs)
    is_partial = False
    for value in values:  # breadth first; the limit also ends a cycle in pickled arguments
        if isinstance(value, str):
            texts.add(value)
        elif isinstance(value, dict | list | tuple | set | frozenset):
            if len(values) + len(value) > ITEMS_MAX:
                is_partial = True
            elif isinstance(value, dict):
                for key, each in value.items():
                    if key not in keys:
                        keys[key] = policy.names.matches(key)
                    (secret if keys[key] else values).append(each)
            else:
                values += value
        elif isinstance(value, bytes):
            texts.add(value[: 4 * CHARS_MAX].decode(errors="replace"))
        else:
            texts.add(saferepr(value, 2 * CHARS_MAX) if type(value) is not int else str(value))
    texts.update(map(str, keys))
    return texts, secret, is_partial
