"""Step IDs, with which a queue accepts a message once, however often workers send it.

A worker sends a task's successors, errbacks, retry, replacement and chord body in a block of
`Steps`. Its key is the same on every worker and in every rerun, and so is all that derives from it:
the ID of each step, and the task and group IDs that Celery would draw at random.

Applications on other brokers use this module too, so it must not import the rest of RaftMQ.
"""

import sys
from collections.abc import Callable
from contextvars import ContextVar, Token
from functools import wraps
from hashlib import blake2b
from typing import Any, Final
from uuid import UUID, uuid4

from kombu_transport.publishing.digests import digest_of

STEP_WINDOW_MS: Final = 600_000
"""Time for which a queue remembers a step if its shard has yet to keep step IDs."""
NOTE_PREFIX: Final = "celery-task-meta-raftmq-"
"""Starts the key of a note about steps. Like a task's state, it never fills the result store."""
NOTE_S: Final = 86_400
"""Time for which such a note is kept. No step ID lasts longer."""

STEPS: Final[ContextVar[Steps | None]] = ContextVar("raftmq_steps", default=None)


class Steps:
    """The messages that are sent for one purpose. With a key of None, they get no step IDs.

    `content` is the workflow that they are built from. A rerun that has built another one draws
    other IDs, and so sends it whole. `frozen_id` names a task that is not part of that workflow.
    """

    def __init__(self, key: str | None, content: object = None, frozen_id: str = "") -> None:
        self.key, self._content, self._frozen_id = key, content, frozen_id
        self.repeated_chords: set[str] = set()  #: group IDs that an earlier run has prepared
        self._name, self._seed, self._draws = key, "", 0
        self._counts: dict[str, int] = {}
        self._request = current_request()
        self._token: Token[Steps | None] | None = None

    def open(self) -> None:
        """Start a block around code that RaftMQ does not call. See `end_open_steps`."""
        STEPS.set(self)

    def __enter__(self) -> Steps:
        self._token = STEPS.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        assert self._token is not None
        STEPS.reset(self._token)

    @property
    def has_sent(self) -> bool:
        return bool(self._counts)

    def draw(self, task: str = "") -> str:
        """Return the next task or group ID. Each version of Celery draws them in its own order."""
        if not self._seed:
            version = sys.modules["celery"].__version__
            self._seed = ascii((self.key, version, digest_of(self._content)))
        self._draws += 1
        digest = _hash(f"{self._seed}{self._draws}{task!a}".encode(), 16)
        self._name = str(UUID(bytes=digest, version=4))
        return self._name

    def next_step(self, task: str, task_id: str) -> int:
        """Return a message's step ID, which depends on every ID that has been drawn for it."""
        count = self._counts[task_id] = self._counts.get(task_id, 0) + 1
        name = self.key if task_id == self._frozen_id else self._name
        digest = _hash(ascii((name, task, task_id, count)).encode(), 8)
        return int.from_bytes(digest, "little") >> 1

    def send_whole(self) -> None:
        """Keep the remaining messages from being taken for those of another run."""
        self._name = self._seed = uuid4().hex


def current_steps() -> Steps | None:
    """Return the open block. A task that is called directly, such as an errback, is outside it."""
    steps = STEPS.get()
    is_open = steps is not None and steps.key and steps._request is current_request()
    return steps if is_open else None


def end_open_steps() -> None:
    """End a block that `Steps.open` has started."""
    if (steps := STEPS.get()) is not None and steps._token is None:
        STEPS.set(None)


def drawing_from_steps(uuid: Callable[..., str], _: object) -> Callable[..., str]:
    """Wrap the function from which Celery's workflows get their IDs."""

    @wraps(uuid)
    def draw(*args: Any, **options: Any) -> str:
        return uuid(*args, **options) if (steps := current_steps()) is None else steps.draw()

    return draw


def _hash(data: bytes, size: int) -> bytes:
    return blake2b(data, digest_size=size).digest()


def current_request() -> object:
    task = sys.modules["celery._state"].get_current_task()  # Celery is optional
    return None if task is None else task.request_stack.top
