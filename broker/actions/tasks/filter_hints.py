"""Hints about a misspelled queue or task name, for commands that found nothing."""

from broker.actions.shell_words import quoted
from broker.actions.tasks.pauses import similar_task_name
lazy from broker.client import Client
lazy from broker.client.queues.statuses import own_queues


def queue_hint(client: Client, name: str) -> str:
    """Return a hint if the queue does not exist, or ""."""
    if not name or own_queues(client, name):
        return ""
    names = [each.name for each in own_queues(client)]
    meant = similar_task_name(name, names)
    suggestion = f"; did you mean --queue {quoted(meant)}?" if meant else ""
    return f"queue {quoted(name)} does not exist{suggestion}"


def task_hint(client: Client, name: str) -> str:
    """Return a hint if `name` resembles the name of a recently run task, or ""."""
    if not name or "*" in name:
        return ""
    recent = client.tasks.numbers(None, step_ms=60_000)
    meant = similar_task_name(name, [each.task for each in recent.tasks])
    return meant and f"did you mean --task {quoted(meant)}?"
