"""Reads the tasks that a cluster keeps because they were lost with their process or worker."""

from broker.client import Client
from broker.tasks.selection import Selection, messages_in
from broker.wire.queues import LOST_TASKS, PREVIEW_MAX, MessageView


def kept_tasks(client: Client) -> list[MessageView]:
    return [*messages_in(client, Selection(LOST_TASKS), preview=PREVIEW_MAX)]
