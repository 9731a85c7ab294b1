"""What type checkers see of the tasks that `unique`, `singleton` and `resumable` define.

Celery's classes are generic only in the stubs of celery-types. This project's own mypy settings
skip them, so tests/raftmq/test_types.py checks these declarations against a sample application.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, Self, SupportsFloat, TypeVar

from celery import Signature, Task
from celery.exceptions import Retry

import kombu_transport.require_broker  # noqa: F401
from broker.errors import ConfigError

# The `class Name[T]` syntax would add `Generic` to the bases of applications' task classes, where
# it can conflict with their own order of bases.
Arguments = ParamSpec("Arguments", default=...)
Result = TypeVar("Result", covariant=True, default=Any)


class WithoutStubs(Protocol):
    """Matches every object if celery-types is missing, and none otherwise.

    Without the stubs, pyright infers types from Celery's source, such as None for a task's name,
    and would reject correct code. An overload for this type therefore comes first and returns
    `Any`. It works because only the stubs export `Signature` in a way that checkers can follow.
    """

    def __sizeof__(self) -> Signature[Any]: ...


if TYPE_CHECKING:

    class TaskSignature(Signature[Result]):
        """In the stubs, mypy takes `a | b` for a merge of dictionaries if their results differ."""

        def __or__(self, other: Signature[Any]) -> TaskSignature[Any]: ...

        def __ror__(self, other: Signature[Any]) -> TaskSignature[Any]: ...

        def set(self, immutable: bool | None = None, **options: Any) -> Self: ...

    class DecoratedTask(Task[Arguments, Result], Generic[Arguments, Result]):
        """What the three kinds of task have in common."""

        def s(self, *args: Any, **kwargs: Any) -> TaskSignature[Result]: ...

        def si(
            self, *args: Arguments.args, **kwargs: Arguments.kwargs
        ) -> TaskSignature[Result]: ...

        # Every task of a Django project has these two.
        def delay_on_commit(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Any: ...

        def apply_async_on_commit(self, *args: Any, **options: Any) -> Any: ...

else:
    DecoratedTask = Task


class CustomTask(DecoratedTask[Arguments, Result], Any):
    """A task with a `base`. Types have no intersection, so `Any` stands for that class."""


class UniqueTask(DecoratedTask[Arguments, Result]):
    """The type of a `unique` task and its `self`, for annotations."""

    def __init__(self) -> None:
        _require_decorator(self, "unique", "unique_id")
        super().__init__()

    if TYPE_CHECKING:

        def unique_id(self, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> str:
            """Return the unique ID of a call with these arguments."""
            ...


class ResumableTask(DecoratedTask[Arguments, Result]):
    """The type of a `resumable` task and its `self`, for annotations."""

    def __init__(self) -> None:
        _require_decorator(self, "resumable", "checkpoint")
        super().__init__()

    if TYPE_CHECKING:

        @property
        def progress(self) -> Any:
            """The value of the last checkpoint, or None."""

        def checkpoint(
            self,
            value: object,
            done: SupportsFloat | None = None,
            total: SupportsFloat | None = None,
        ) -> None:
            """Store the JSON value from which the task resumes, and stop here if it must."""

        def retry(
            self,
            args: Sequence[Any] | None = None,
            kwargs: dict[str, Any] | None = None,
            exc: Exception | None = None,
            throw: bool = True,
            eta: datetime | None = None,
            countdown: float | None = None,
            max_retries: int | None = None,
            *,
            start_over: bool | None = None,
            **options: Any,
        ) -> Retry:
            """Retry the task, from the beginning if `start_over`, or else from its checkpoint."""
            ...


def _require_decorator(task: object, decorator: str, method: str) -> None:
    if not hasattr(task, method):
        raise ConfigError(
            f"a base class cannot make {type(task).__name__} {decorator}: write "
            f"@{decorator}(app.task, ...)"
        )
