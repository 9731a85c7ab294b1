"""Functions with cached results. The key of a result is made from the arguments of the call.

    sync(17), sync(user=17), sync(user=17, force=False)      ->  (force=false,user=17)
    key="user"                                               ->  (user=17)
    key=()                                                   ->  ()
    key=lambda user, **_: user.region                        ->  what it returns

The key has the arguments by name, with their defaults, in alphabetical order, as JSON. So 1 and "1"
differ, and so do 1 and 1.0, but a tuple equals a list. Values that JSON does not have begin with
their type, for example date(2027-01-01). All that `**kwargs` takes is one argument of that name.
"""

from __future__ import annotations

import datetime
import decimal
import functools
import inspect
import json
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, Generic, ParamSpec, TypeAlias, TypeVar

from broker.client.session.checks import (
    KEY_BYTES_MAX,
    bounded,
    check_text,
)
from broker.errors import InvalidArgument

P = ParamSpec("P")
T = TypeVar("T")

Key: TypeAlias = "str | Sequence[str] | Callable[..., str] | None"

_PLAIN: Final[tuple[type[object], ...]] = (
    datetime.datetime,  # before its base
    datetime.date,
    datetime.time,
    uuid.UUID,
    decimal.Decimal,
)
"""Types whose text contains the whole value."""


def name_of_call(
    option: str,
    key: Key,
    run: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    without: Collection[str] = (),
) -> str:
    """The name of one call of `run`.

    key: the name or names of the arguments that make a difference; None: all except those in
    `without`; or a function that gets the arguments and returns the name. Raise TypeError for
    arguments that `run` does not take. Raise `InvalidArgument`, with the option and the argument,
    for a value that cannot be written as text.
    """
    if callable(key):
        name: object = key(*args, **kwargs)
        if not isinstance(name, str) or not name:
            raise InvalidArgument(f"{option}: the function returned {name!r}; it must be a string")
        return name
    given, rest = _arguments(run, args, kwargs)
    if key is None:
        given = {one: value for one, value in given.items() if one not in without}
        if not given.get(rest, True):
            del given[rest]
    else:
        given = {**given.get(rest, {}), **given}
        names = (key,) if isinstance(key, str) else tuple(key)
        for one in names:
            if one not in given:
                known = ", ".join(given) or "none"
                raise InvalidArgument(
                    f"{option}: the function has no argument {one!r}; its arguments are: {known}"
                )
        given = {one: given[one] for one in names}
    texts = (f"{one}={_text_of(option, one, given[one])}" for one in sorted(given))
    return f"({','.join(texts)})"


def _arguments(
    run: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[dict[str, Any], str]:
    """The arguments by name, with defaults; and the name of `**kwargs`, or "" if there is none."""
    bound = inspect.signature(run).bind(*args, **kwargs)
    bound.apply_defaults()
    for name, parameter in bound.signature.parameters.items():
        if parameter.kind is inspect.Parameter.VAR_KEYWORD:
            return bound.arguments, name
    return bound.arguments, ""


def _text_of(option: str, name: str, value: Any) -> str:
    try:
        return _text(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(
            f"{option}: argument {name!r} cannot be part of a key ({error}): name only the "
            "arguments that matter, or pass a function that returns the key"
        ) from error


def _text(value: Any) -> str:
    """A value as JSON. Other types begin with their name, as no JSON does."""
    if value is None or isinstance(value, str | int | float):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_text, value))}]"
    if isinstance(value, dict):
        pairs = sorted(f"{_text(key)}:{_text(one)}" for key, one in value.items())
        return f"{{{','.join(pairs)}}}"
    if isinstance(value, set | frozenset):
        return f"set({','.join(sorted(map(_text, value)))})"
    if isinstance(value, bytes):
        return f"bytes({value.hex()})"
    for kind in _PLAIN:
        if isinstance(value, kind):
            return f"{kind.__name__}({value})"
    raise TypeError(f"{type(value).__name__} is not plain data")


_BOUND: Final = ("self", "cls")


class CallKeys:
    """Makes the keys of a function's results, such as "module.function(argument=1)"."""

    def __init__(self, function: Callable[..., Any], key: Key, name: str) -> None:
        """name: replaces the function's own name; "": does not replace it."""
        self._function, self._key = function, key
        check_text("name", name)
        self.name = name or _name_of(function)
        first = next(iter(inspect.signature(function).parameters), "")
        self._without = (first,) if first in _BOUND else ()

    def of(self, *args: Any, **kwargs: Any) -> str:
        """The key of one call. If it would be too long, it is cut, and ends with its SHA-256."""
        call = name_of_call("key", self._key, self._function, args, kwargs, without=self._without)
        return bounded(self.name + call, KEY_BYTES_MAX)


def _name_of(function: Callable[..., Any]) -> str:
    """The function's name. Raise `InvalidArgument` if another function may have the same one."""
    name = f"{function.__module__}.{function.__qualname__}"
    if function.__name__ == "<lambda>":
        raise InvalidArgument(
            f"name: all lambdas in that place are called {name}, so set name= for this one"
        )
    if "<locals>" in name and getattr(function, "__closure__", None):
        around = ", ".join(function.__code__.co_freevars)
        raise InvalidArgument(
            f"name: {name} uses variables of the function around it ({around}), so there may be "
            "several with different results: set name= for this one"
        )
    return name


class Decorated(Generic[P, T]):
    """A function with cached results: the part that does not wait."""

    def __init__(
        self, cache: Any, function: Callable[P, T], ttl: float, wait: float | None, keys: CallKeys
    ) -> None:
        """cache: a `Cache` or an `AsyncCache`."""
        functools.update_wrapper(self, function)  # type: ignore[arg-type]
        self._cache, self._function, self._keys = cache, function, keys
        self._ttl, self._wait = ttl, wait

    def cache_key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """The key of this call's result."""
        return self._keys.of(*args, **kwargs)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else BoundMemoized(self, instance)


class Memoized(Decorated[P, T]):
    """A function that runs only if it has no cached result. `Cache.memoize` creates it."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        key = self._keys.of(*args, **kwargs)
        value: T = self._cache.get_or_compute(
            key, lambda: self._function(*args, **kwargs), self._ttl, wait=self._wait
        )
        return value

    def forget(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the result for these arguments. False: there was none."""
        return bool(self._cache.delete(self._keys.of(*args, **kwargs)))


class BoundMemoized:
    """A method with cached results, bound to its object."""

    def __init__(self, function: Any, instance: object) -> None:
        self.__wrapped__, self.__self__ = function, instance

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(self.__self__, *args, **kwargs)

    def cache_key(self, *args: Any, **kwargs: Any) -> str:
        """The key of this call's result."""
        key: str = self.__wrapped__.cache_key(self.__self__, *args, **kwargs)
        return key

    def forget(self, *args: Any, **kwargs: Any) -> Any:
        """Like `forget` of the function. If that must be awaited, so must this."""
        return self.__wrapped__.forget(self.__self__, *args, **kwargs)
