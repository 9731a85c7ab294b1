"""Memoized functions, whose cache keys are derived from the call's arguments.

    sync(17), sync(user=17), sync(user=17, force=False)      ->  (force=false,user=17)
    key="user"                                               ->  (user=17)
    key=()                                                   ->  ()
    key=lambda user, **_: user.region                        ->  the function's return value

The key lists the arguments alphabetically by name, with defaults applied and values encoded as
JSON. As a result, 1, 1.0 and "1" are all distinct, but a tuple equals a list. Values that JSON
cannot represent are prefixed with their type, as in date(2027-01-01). Everything collected by
`**kwargs` counts as a single argument with that name. A default that cannot be encoded is written
as default(), with its name or value inside if that is stable, as for an enum, a function or a path.
"""

import datetime
import decimal
import enum
import functools
import inspect
import json
import re
import uuid
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from importlib import import_module
from types import EllipsisType, ModuleType
from typing import Any, Concatenate, Final, overload
lazy from fractions import Fraction
lazy from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
lazy from pathlib import PurePath
lazy from zoneinfo import ZoneInfo

from broker.client.scopes import has_django_tenants, public_queries, scoped_name
from broker.client.session.checks import (
    KEY_BYTES_MAX,
    check_text,
    truncate_with_hash,
)
from broker.errors import ConfigError, InvalidArgument
from broker.system.signatures import read_signature
from broker.wire.plain_values import DICT_TYPES

type Key = str | Sequence[str] | Callable[..., str] | None

_PLAIN: Final[tuple[type[object], ...]] = (
    datetime.datetime,  # must precede `date`, its base class
    datetime.date,
    datetime.time,
    uuid.UUID,
    decimal.Decimal,
)
"""Argument types that can be part of a cache key because `str()` captures their whole value."""

_MARKERS: Final = (object, EllipsisType)
"""The types of values that have no state, and stand for an omitted argument."""


def names_in_key(option: str, key: object) -> Sequence[str]:
    """Return the argument names that a key lists. Raises `ConfigError` if it has the wrong type."""
    if key is None or callable(key):
        return ()
    names = (key,) if isinstance(key, str) else key
    if not (isinstance(names, list | tuple) and all(isinstance(one, str) for one in names)):
        raise ConfigError(
            f"{option} is {key!r}; it must be an argument name, a list of argument names, a "
            "function or None"
        )
    return names


def name_of_call(
    option: str,
    key: Key,
    run: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    captured: Collection[str] = (),
) -> str:
    """Return a string that identifies a call of `run` by its arguments.

    Args:
        option: The name of the option that supplied `key`, for error messages.
        key: The names of the arguments to include, None for all, or a function that takes the
            arguments and returns the string.
        run: The function being called.
        args: The positional arguments of the call.
        kwargs: The keyword arguments of the call.
        captured: Parameters whose defaults may differ between functions that share these keys.

    Raises:
        TypeError: The arguments do not match the signature of `run`.
        InvalidArgument: An argument value cannot be represented in a key.
    """
    if callable(key):
        name: object = key(*args, **kwargs)
        if not isinstance(name, str) or not name:
            raise InvalidArgument(
                f"{option}: the function returned {name!r}; it must return a non-empty string"
            )
        return name
    signature = read_signature(run)
    given, rest = _arguments(signature, args, kwargs)
    if key is None:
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
    texts = []
    for one, value in sorted(given.items()):
        try:
            text = _encode_value(value)
        except (TypeError, ValueError, RecursionError) as error:
            parameter = signature.parameters.get(one)
            is_default = parameter is not None and value is parameter.default
            text = _encode_stable_default(value) if is_default else ""
            if not text and (not is_default or one in captured):
                advice = "pass name=, " if is_default else ""
                raise InvalidArgument(
                    f"{option}: argument {one!r} cannot be part of a key ({error}): {advice}list "
                    "only the relevant arguments, or pass a function that returns the key"
                ) from error
        texts.append(f"{one}={text or 'default()'}")
    return f"({','.join(texts)})"


def _arguments(
    signature: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[dict[str, Any], str]:
    """Return a call's arguments by name, and the name of the function's `**kwargs` parameter.

    Defaults are filled in. The name is "" if the function has no such parameter.
    """
    bound = signature.bind(*args, **kwargs)
    bound.apply_defaults()
    for name, parameter in signature.parameters.items():
        if parameter.kind is inspect.Parameter.VAR_KEYWORD:
            return bound.arguments, name
    return bound.arguments, ""


def _encode_stable_default(value: Any) -> str:
    """Encode a default that `_encode_value` rejects, or return "" if a part has no stable form."""

    def encode(part: Any) -> str:
        name = _name_of_default(part)
        return f"default({name})" if name else _encode_value(part, encode)

    try:
        return encode(value)
    except TypeError, ValueError, RecursionError:
        return ""


def _name_of_default(value: Any) -> str:
    """Return a name that identifies the value in every process, or "". A `repr` may not."""
    if isinstance(value, sentinel):
        return value.__name__
    if type(value) in (datetime.timedelta, datetime.timezone, complex, range):
        return repr(value)
    if isinstance(value, enum.Enum):
        kind = type(value)
        return f"{kind.__module__}.{kind.__qualname__}.{value.name or value.value}"  # 0 has no name
    if (inspect.isroutine(value) or inspect.isclass(value)) and not _hidden_state(value):
        name: str = getattr(value, "__qualname__", "")
        return "" if not name or "<" in name else f"{getattr(value, '__module__', '')}.{name}"
    if isinstance(value, re.Pattern):  # its `repr` is truncated
        return f"Pattern({_encode_value(value.pattern)},{value.flags})"
    for base in (PurePath, Fraction, IPv4Address, IPv4Network, IPv6Address, IPv6Network):
        if isinstance(value, base):
            return f"{base.__name__}({_encode_value(str(value))})"
    if isinstance(value, ZoneInfo) and value.key:
        return f"ZoneInfo({value.key})"
    return ""


def _captured_defaults(function: Callable[..., Any]) -> list[str]:
    """Return the parameters through which a function may capture a value, as in `db=db`.

    That takes a definition that runs more than once: in another function, or in a module's loop.
    """
    new = inspect.unwrap(function)
    old = inspect.unwrap(getattr(new, "__globals__", {}).get(function.__qualname__, new))
    is_repeated = old is not new and getattr(old, "__code__", None) is new.__code__
    if not is_repeated and "<locals>" not in function.__qualname__:
        return []
    parameters = read_signature(function).parameters
    return [name for name, each in parameters.items() if type(each.default) not in _MARKERS]


def _encode_value(value: Any, encode: Callable[[Any], str] | None = None) -> str:
    """Encode a value as JSON, or as `type(value)` for the types that JSON lacks.

    `encode` replaces this function for the members of a container.
    """
    if value is None or isinstance(value, str | int | float):
        return json.dumps(value, ensure_ascii=False)
    encode = encode or _encode_value
    if isinstance(value, list | tuple):
        return f"[{','.join(map(encode, value))}]"
    if isinstance(value, DICT_TYPES):
        pairs = sorted(f"{encode(key)}:{encode(one)}" for key, one in value.items())
        return f"{{{','.join(pairs)}}}"
    if isinstance(value, set | frozenset):
        return f"set({','.join(sorted(map(encode, value)))})"
    if isinstance(value, bytes):
        return f"bytes({value.hex()})"
    for kind in _PLAIN:
        if isinstance(value, kind):
            return f"{kind.__name__}({value})"
    raise TypeError(f"{type(value).__name__} is not a supported type")


_BOUND: Final = ("self", "cls")


class CallKeys:
    """Builds cache keys for a function's calls, such as "module.function(argument=1)"."""

    def __init__(
        self, function: Callable[..., Any], key: Key, name: str, scope: Callable[[], object]
    ) -> None:
        """Prefix the keys with `name`, or with the function's qualified name if it is empty.

        `scope` returns the current tenant. Raises `InvalidArgument` if calls with different results
        could get the same key.
        """
        self._function, self._key, self._scope = function, key, scope
        check_text("name", name)
        first = next(iter(read_signature(function).parameters), "")
        if key is None and first in _BOUND:
            raise InvalidArgument(
                f"key: the result of {getattr(function, '__qualname__', name)} may depend on "
                f"`{first}`, which cannot be part of a key; pass a function that identifies the "
                f"object and the arguments, such as key=lambda {first}, x: f'{{{first}.id}}:{{x}}'"
            )
        self.name = name or _unique_name(function)
        self._captured = () if name else _captured_defaults(function)

    def key_for(self, /, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a call, truncated and hashed if it is too long."""
        return self._key_in(self._scope(), args, kwargs)

    async def async_key_for(self, /, *args: Any, **kwargs: Any) -> str:
        """Return the cache key for a coroutine's call.

        Django runs a coroutine's queries in another thread, where the schema is selected.
        """
        if not has_django_tenants():
            return self.key_for(*args, **kwargs)
        scope = await import_module("asgiref.sync").sync_to_async(self._scope)()
        if scope is None:
            with public_queries():
                scope = self._scope()
        return self._key_in(scope, args, kwargs)

    def _key_in(self, scope: object, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        call = name_of_call("key", self._key, self._function, args, kwargs, captured=self._captured)
        separator = ":" if callable(self._key) else ""  # or "line" + "21" would be "line2" + "1"
        key = truncate_with_hash(self.name + separator + call, KEY_BYTES_MAX)
        return scoped_name(key, scope, KEY_BYTES_MAX)


def _unique_name(function: Callable[..., Any]) -> str:
    """Return a function's qualified name. Raise `InvalidArgument` if it may be ambiguous."""
    own = getattr(function, "__qualname__", "")
    name = f"{function.__module__}.{own}" if own else repr(function)
    if not own or function.__name__ == "<lambda>":
        raise InvalidArgument(
            f"name: cannot derive a unique name from {name}; pass the name argument"
        )
    # `functools.wraps` gives a wrapper the name of whatever it wraps.
    if state := _hidden_state(inspect.unwrap(function, stop=lambda f: bool(_hidden_state(f)))):
        raise InvalidArgument(
            f"name: {name} is {state}, so functions with this name may return different results; "
            "pass a name= that tells them apart"
        )
    return name


def _hidden_state(function: Any) -> str:
    """Describe what a callable's results depend on besides its name and arguments, if anything."""
    if isinstance(function, functools.partial):
        return "a partial"
    if not isinstance(getattr(function, "__self__", None), ModuleType | None):
        return "a bound method"
    is_local = "<locals>" in getattr(function, "__qualname__", "")
    if is_local and getattr(function, "__closure__", None):
        return f"a closure over {', '.join(function.__code__.co_freevars)}"
    is_code = inspect.isroutine(function) or inspect.isclass(function)
    return "" if is_code or hasattr(function, "__wrapped__") else "a callable object"


type _Method[First, **Rest, R] = Callable[Concatenate[First, Rest], R]


class BaseMemoized[**P, T, Forgotten]:
    """The non-blocking methods shared by `Memoized` and `AsyncMemoized`."""

    def __init__(
        self, cache: Any, function: Callable[P, T], ttl: float, wait: float | None, keys: CallKeys
    ) -> None:
        """Wrap `function`, storing its results in `cache`, a `Cache` or `AsyncCache`."""
        functools.update_wrapper(self, function)
        self._cache, self._function, self._keys = cache, function, keys
        self._ttl, self._wait = ttl, wait

    @abstractmethod
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    def cache_key(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the cache key for a call with these arguments."""
        return self._keys.key_for(*args, **kwargs)

    # Type checkers ignore `classmethod` and `staticmethod` here, so the first parameter decides.
    # Overloads that can both match have the same `self`, or mypy gives `Any` for a function that
    # has `Any` anywhere in its signature.
    @overload  # a parameter that accepts None would match the next ones by accident
    def __get__(self: _Method[None, ..., Any], instance: object, owner: object, /) -> Any: ...  # type: ignore[misc]
    @overload  # a method
    def __get__[S, **Q, R](
        self: _Method[S, Q, R], instance: S, owner: object, /
    ) -> BoundMemoized[Q, R, Forgotten]: ...
    @overload  # a class method
    def __get__[S, **Q, R](
        self: _Method[S, Q, R], instance: object, owner: S, /
    ) -> BoundMemoized[Q, R, Forgotten]: ...
    @overload  # a static method, or a method that is read from its class
    def __get__[S, **Q, R](
        self: _Method[S, Q, R], instance: object, owner: object, /
    ) -> BoundMemoized[P, R, Forgotten]: ...
    @overload
    def __get__[R](
        self: Callable[[], R], instance: object, owner: object, /
    ) -> BoundMemoized[P, R, Forgotten]: ...
    def __get__(self, instance: object, owner: object = None, /) -> Any:
        return self if instance is None else BoundMemoized(self, instance)


class Memoized[**P, T](BaseMemoized[P, T, bool]):
    """A function whose results are cached, created by `Cache.memoize`."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        key = self._keys.key_for(*args, **kwargs)
        value: T = self._cache.get_or_compute(
            key, lambda: self._function(*args, **kwargs), self._ttl, wait=self._wait
        )
        return value

    def forget(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the cached result for these arguments, and return whether there was one."""
        return bool(self._cache.delete(self._keys.key_for(*args, **kwargs)))


class BoundMemoized[**P, T, Forgotten]:
    """A memoized method bound to an instance."""

    def __init__(self, function: Any, instance: object) -> None:
        self.__wrapped__, self.__self__ = function, instance

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        value: T = self.__wrapped__(self.__self__, *args, **kwargs)
        return value

    def cache_key(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the cache key for a call with these arguments."""
        key: str = self.__wrapped__.cache_key(self.__self__, *args, **kwargs)
        return key

    def forget(self, /, *args: P.args, **kwargs: P.kwargs) -> Forgotten:
        """Delete the cached result for these arguments. Await this if the method is async."""
        forgotten: Forgotten = self.__wrapped__.forget(self.__self__, *args, **kwargs)
        return forgotten
