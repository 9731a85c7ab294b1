"""Reports the errbacks and next steps of the dead letters that a bulk action sends again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.client.queues.selection import Action, ActionResult, messages_by_id
from broker.client.tasks.retry_effects import EffectReader
from broker.client.tasks.status_context import StatusContext
from broker.task_model.dead_letters import is_dead_letter
from broker.task_model.links import Links, read_links
from broker.wire.queues import PREVIEW_MAX, UNROUTABLE_TASKS, MessageView
from broker.wire.retry_effects import RetryEffects

if TYPE_CHECKING:
    from broker.client.client import Client

LETTERS_MAX: Final = 10_000
"""Maximum number of dead letters whose bodies are read."""
CHAINED_PART: Final = (
    "a chord's body will not run, because its failed part is a chain, which a dead letter cannot "
    "repair: use `raftmq task retry TASK_ID` instead, with --force if the task was already redriven"
)


class ObservedAction:
    """Wraps an action on messages, and reads the links of the dead tasks that it selects."""

    def __init__(self, client: Client, verb: str, action: Action) -> None:
        self._client, self._action = client, action
        self._sends = verb in ("redrive", "requeue", "move")
        self._use_of = StatusContext(client).use_of
        self._reader = EffectReader(client)
        self._links: list[Links] = []
        self._warnings: dict[str, None] = {}
        self._is_partial = False

    def __call__(self, messages: list[MessageView]) -> ActionResult:
        # An unroutable task has not failed, so its errbacks have not run.
        if self._sends and (queue := messages[0].queue) != UNROUTABLE_TASKS:
            ids = [each.id for each in messages if each.task and is_dead_letter(each, self._use_of)]
            left = LETTERS_MAX - len(self._links)
            self._is_partial |= len(ids) > left
            letters = messages_by_id(self._client, queue, ids[:left], PREVIEW_MAX)
            links = list(map(self._links_of, letters))
            self._reader.read_chords(links)
            self._links += links
        return self._action(messages)

    def _links_of(self, letter: MessageView) -> Links:
        links = read_links(letter.headers, letter.body)
        # The chord has counted the chain's last step as failed, and only a retry marks that step
        # as its replacement. Such a message has no body.
        if links.body is None or letter.headers.get("group") == links.chord:
            return links
        self._warnings[CHAINED_PART] = None
        return links._replace(body=_without_steps(links.body))

    def effects(self) -> RetryEffects | None:
        """Return the effects of the messages so far, or None if there are none."""
        partial = f"only the first {LETTERS_MAX:,} dead letters were checked for errbacks"
        warnings = [*self._warnings, partial] if self._is_partial else self._warnings
        found = self._reader.effects(self._links, warnings)
        return None if found == RetryEffects() else found


def _without_steps(links: Links) -> Links:
    return links._replace(steps=(), body=links.body and _without_steps(links.body))
