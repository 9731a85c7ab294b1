"""The module under which stored pickles may name `TaskState`."""

from kombu_transport.app.task_state import TaskState  # noqa: F401
