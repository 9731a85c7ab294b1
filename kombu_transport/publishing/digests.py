"""Hashes signatures so that every worker gets the same digest, whatever its hash seed.

A digest is part of step IDs, which workers of different releases must agree on. It is therefore
the hash of Kombu's JSON, and departs from that only for values that can differ between two runs.

Applications on other brokers use this module too, so it must not import the rest of RaftMQ.
"""

import io
import pickle
from collections import OrderedDict
from collections.abc import Container, Mapping
from contextlib import suppress
from datetime import datetime
from hashlib import blake2b
from typing import Any, Final
from uuid import uuid4

from kombu.utils import json

_LABELS: Final = frozenset({"stamped_headers", "argsrepr", "kwargsrepr", "reply_to"})
"""Options that do not change a task's work, and can have set orders, addresses or process IDs."""
_TIMES: Final = ("eta", "expires")
_UNSERIALIZABLE: Final = (pickle.PicklingError, TypeError, ValueError, AttributeError)


def digest_of(content: object) -> str:
    """Return a hash of signatures from a message, or a random text if they cannot be serialized."""
    with suppress(*_UNSERIALIZABLE, RecursionError):
        try:
            return _hash_json(content)
        except TypeError:  # JSON has no such keys
            return _hash_json(_canonical(content, ()))
    return uuid4().hex


def digest_of_built(signature: object, received: object) -> str:
    """Return a hash of signatures that a task has built, in which reruns agree.

    The dictionaries in `received`, the task's arguments, have the same order in every run.
    """
    with suppress(RecursionError):
        return digest_of(_canonical(signature, _containers_in(received)))
    return uuid4().hex


def _containers_in(value: object) -> set[int]:
    found, left = set[int](), [value]
    while left:
        if isinstance(each := left.pop(), dict | list | tuple) and id(each) not in found:
            found.add(id(each))
            left += each.values() if isinstance(each, dict) else each
    return found


def _canonical(value: Any, ordered: Container[int], *, is_argument: bool = False) -> Any:
    """Copy signatures without their labels, and sort the dictionaries in their arguments."""
    if isinstance(value, list | tuple):
        return [_canonical(each, ordered, is_argument=is_argument) for each in value]
    if not isinstance(value, dict):
        return value
    if "task" in value and all(isinstance(value.get(e), dict) for e in ("kwargs", "options")):
        return _canonical_signature(value, ordered)
    items = [
        (_key(key), _canonical(each, ordered, is_argument=is_argument))
        for key, each in value.items()
    ]
    if is_argument and not (id(value) in ordered or isinstance(value, OrderedDict)):
        items.sort(key=lambda item: (type(item[0]).__name__, item[0]))
    return dict(items)


def _canonical_signature(signature: Mapping[str, Any], ordered: Container[int]) -> dict[str, Any]:
    return {
        **signature,
        "args": _canonical(signature.get("args"), ordered, is_argument=True),
        "kwargs": {
            name: _canonical(each, ordered, is_argument=True)
            for name, each in signature["kwargs"].items()
        },
        "options": _canonical(_without_labels(signature["options"]), ordered),
    }


def _without_labels(options: Mapping[str, Any]) -> dict[str, Any]:
    """A visitor can draw stamps at random, and times usually derive from the current one."""
    stamps = options.get("stamped_headers") or ()
    kept = {
        name: each
        for name, each in options.items()
        if not (name in _LABELS or name in stamps)
        and not (name in _TIMES and isinstance(each, datetime))
    }
    if isinstance(headers := kept.get("headers"), dict):  # Celery copies them from a request
        kept["headers"] = {name: each for name, each in headers.items() if name != "fencing_token"}
    return kept


def _key(key: object) -> object:
    return key if isinstance(key, str | int | float | None) else digest_of(key)


class _Encoder(json.JSONEncoder):
    def default(self, o: object) -> object:
        if isinstance(o, set | frozenset):  # even if the application has registered an encoder
            return {"__set__": sorted(map(digest_of, o))}
        try:
            return super().default(o)
        except TypeError:
            return {"__pickle__": _hash_pickle(o)}


class _Pickler(pickle.Pickler):
    def persistent_id(self, obj: object) -> list[str] | None:
        return sorted(map(digest_of, obj)) if isinstance(obj, set | frozenset) else None


def _hash_pickle(value: object) -> str:
    try:  # without the memo, which tells an object that occurs twice from two equal ones
        return _hash(_pickle(value, has_memo=False))
    except ValueError, RecursionError:  # it refers to itself
        return _hash(_pickle(value, has_memo=True))


def _pickle(value: object, *, has_memo: bool) -> bytes:
    pickler = _Pickler(file := io.BytesIO(), protocol=5)
    pickler.fast = not has_memo
    pickler.dump(value)
    return file.getvalue()


def _hash_json(content: object) -> str:
    return _hash(json.dumps(content, cls=_Encoder).encode())


def _hash(data: bytes) -> str:
    return blake2b(data, digest_size=16).hexdigest()
