"""Scans the queues once for the messages that belong to workflows."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from broker.client import Client
from broker.tasks.model.followers import followers_in
from broker.tasks.workflow.bodies import is_whole
from broker.tasks.workflow.history import SearchBudget
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.traces import body_of
from broker.tasks.workflow.views import UNLOCK
from broker.wire.queues import KEPT_QUEUES, MessageView
from broker.wire.task_ends import sanitize_name

LARGE_MAX: Final = 200
"""Maximum number of messages that are read again, because their bodies are long or compressed."""


class ChainStep(NamedTuple):
    """A message that has later steps, and the groups that its chain may be a part of."""

    message: MessageView
    group_ids: list[str]


class QueueScan(QueueReader):
    """A queue reader whose searches are served from a single scan, so that groups can share it."""

    def __init__(self, client: Client, limits: SearchBudget) -> None:
        super().__init__(client, limits)
        self.groups: dict[str, list[MessageView]] = {}  #: parts and their steps, by group ID
        self.chains: dict[str, ChainStep] = {}  #: steps that have later ones, by task ID
        self.selected: Sequence[MessageView] = ()  #: the messages that `linked` yields
        self._large = 0
        for message in self.scan():
            self._add(message)

    def linked(self, ids: Iterable[str]) -> Iterator[MessageView]:
        return iter(self.selected)

    def _add(self, message: MessageView) -> None:
        if message.lost:  # its chain or group is not open, and the history lacks its failure
            self._limits.note_gap(
                f"Workflows may be missing until a worker for queue {message.queue} has finalized "
                "its lost tasks."
            )
        group_id = sanitize_name(message.headers.get("group"))
        if not is_whole(message) and group_id not in self.groups:
            self._large += 1
            if self._large <= LARGE_MAX:
                message = self.with_full_body(message)
        args, _, links = body_of(message) or (None, None, None)
        if args is None and not group_id and message.queue not in KEPT_QUEUES:  # those have failed
            self._limits.note_gap(
                "Some messages are large or not JSON, so any chains at such a step are missing."
            )
        if message.task == UNLOCK and isinstance(args, list) and args:
            self.groups.setdefault(sanitize_name(args[0]), []).append(message)
            return
        followers = followers_in(links, group_id)
        is_part = any(group_id and each.header_id == group_id for each in followers)
        outer = [each.group_id for each in followers if each.group_id != each.header_id]
        group_ids = list(dict.fromkeys(filter(None, (group_id, *outer))))
        for id in group_ids:
            self.groups.setdefault(id, []).append(message)
        if followers and not is_part:
            self.chains[message.task_id] = ChainStep(message, group_ids)
