"""The decorator that `unique`, `singleton` and `resumable` return, and the task type that it gives.

Their options select one of its overloads. Overloading the three functions instead would repeat
every parameter of each five times. No two overloads may match the same options, or mypy gives `Any`
for a function that has `Any` anywhere in its signature.
"""
# mypy: disable-error-code="overload-cannot-match"

from collections.abc import Callable
from typing import Any, Concatenate, Generic, Literal, TypeVar, overload

from celery import Task

from kombu_transport.app.task_types import CustomTask, ResumableTask, UniqueTask, WithoutStubs
lazy from kombu_transport.app.singleton import SingletonTask

# The types of three options, also when omitted. The constraints keep True from becoming bool.
Bind = TypeVar("Bind", Literal[True], Literal[False], bool, default=Literal[False])
Base = TypeVar("Base", default=None)
Pydantic = TypeVar("Pydantic", Literal[True], Literal[False], bool, default=Literal[False])

type _Bound[**P, R] = Callable[Concatenate[Any, P], R]
type _Yes = Literal[True]
type _No = Literal[False]


_Kind = TypeVar("_Kind", covariant=True)
_Bind = TypeVar("_Bind")
_Base = TypeVar("_Base", covariant=True)
_Pydantic = TypeVar("_Pydantic")


class TaskDecorator(Generic[_Kind, _Bind, _Base, _Pydantic]):  # noqa: UP046  sets the variance
    """Defines a task. Its type arguments are the function's name, `Bind`, `Base` and `Pydantic`."""

    def __init__(self, decorate: Callable[[Any], Any]) -> None:
        self._decorate = decorate

    @overload
    def __call__(self, function: WithoutStubs, /) -> Any: ...
    # Pydantic converts the arguments and the result. Options in a `**dictionary` match this too.
    @overload
    def __call__(
        self: TaskDecorator[str, Any, object, _Yes], function: Callable[..., Any], /
    ) -> CustomTask[..., Any]: ...
    @overload
    def __call__[**P, R](
        self: TaskDecorator[Literal["unique"], _No, None, _No], function: Callable[P, R], /
    ) -> UniqueTask[P, R]: ...
    @overload
    def __call__[**P, R](
        self: TaskDecorator[Literal["unique"], _Yes, None, _No], function: _Bound[P, R], /
    ) -> UniqueTask[P, R]: ...
    @overload
    def __call__[**P, R](
        self: TaskDecorator[Literal["singleton"], _No, None, _No], function: Callable[P, R], /
    ) -> SingletonTask[P, R]: ...
    @overload
    def __call__[**P, R](
        self: TaskDecorator[Literal["singleton"], _Yes, None, _No], function: _Bound[P, R], /
    ) -> SingletonTask[P, R]: ...
    @overload
    def __call__[**P, R](
        self: TaskDecorator[Literal["resumable"], _Yes, None, _No], function: _Bound[P, R], /
    ) -> ResumableTask[P, R]: ...
    @overload
    def __call__[**P, R](
        self: TaskDecorator[str, _No, Task[..., Any], _No], function: Callable[P, R], /
    ) -> CustomTask[P, R]: ...
    @overload
    def __call__[**P, R](
        self: TaskDecorator[str, _Yes, Task[..., Any], _No], function: _Bound[P, R], /
    ) -> CustomTask[P, R]: ...
    @overload
    def __call__(
        self: TaskDecorator[str, bool, object, Any] | TaskDecorator[str, Any, object, bool],
        function: Callable[..., Any],
        /,
    ) -> CustomTask[..., Any]: ...
    def __call__(self, function: Any, /) -> Any:
        return self._decorate(function)


def given_options(**options: object) -> dict[str, Any]:
    """Leave out the omitted options, for which an application's own `task` may have defaults."""
    return {name: value for name, value in options.items() if value is not None}
