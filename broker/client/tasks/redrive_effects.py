"""Reports the errbacks and next steps of the dead letters that a bulk action sends again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.client.queues.selection import Action, ActionResult, messages_by_id
from broker.client.tasks.retry_effects import EffectReader
from broker.client.tasks.surroundings import Surroundings
from broker.task_model.dead_letters import is_dead_letter
from broker.task_model.links import Links, read_links
from broker.wire.queues import PREVIEW_MAX, UNROUTABLE_TASKS, MessageView
from broker.wire.retry_effects import RetryEffects

if TYPE_CHECKING:
    from broker.client.client import Client

LETTERS_MAX: Final = 10_000
"""Maximum number of dead letters whose bodies are read."""


class ObservedAction:
    """Wraps an action on messages, and reads the links of the dead tasks that it selects."""

    def __init__(self, client: Client, verb: str, action: Action) -> None:
        self._client, self._action = client, action
        self._sends = verb in ("redrive", "requeue", "move")
        self._use_of = Surroundings(client).use_of
        self._reader = EffectReader(client)
        self._links: list[Links] = []
        self._is_partial = False

    def __call__(self, messages: list[MessageView]) -> ActionResult:
        # An unroutable task has not failed, so its errbacks have not run.
        if self._sends and (queue := messages[0].queue) != UNROUTABLE_TASKS:
            ids = [each.id for each in messages if each.task and is_dead_letter(each, self._use_of)]
            left = LETTERS_MAX - len(self._links)
            self._is_partial |= len(ids) > left
            letters = messages_by_id(self._client, queue, ids[:left], PREVIEW_MAX)
            links = [read_links(each.headers, each.body) for each in letters]
            self._reader.read_chords(links)
            self._links += links
        return self._action(messages)

    def effects(self) -> RetryEffects | None:
        """Return the effects of the messages so far, or None if there are none."""
        partial = f"only the first {LETTERS_MAX:,} dead letters were checked for errbacks"
        found = self._reader.effects(self._links, [partial] if self._is_partial else ())
        return None if found == RetryEffects() else found
