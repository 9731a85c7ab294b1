"""Checks the errbacks and next steps of the dead letters that a bulk action sends again."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from broker.client.queues.selection import Action, ActionResult, messages_by_id
from broker.client.tasks.retry_effects import EffectReader
from broker.client.tasks.status_context import StatusContext
from broker.client.tasks.unfinalized import UnfinalizedLetters
from broker.task_model.dead_letters import is_dead_letter
from broker.task_model.links import Links, read_links
from broker.wire.queues import PREVIEW_MAX, UNROUTABLE_TASKS, MessageView
from broker.wire.retry_effects import RetryEffects

if TYPE_CHECKING:
    from broker.client.client import Client

AFTER_ERRBACK: Final = "the task's errbacks have run or are unknown"
CHAINED_PART: Final = (
    "a chord's body will not run, because its failed part is a chain, which a dead letter cannot "
    "repair: use `raftmq task retry TASK_ID` instead, with --force if the task was already redriven"
)


class ObservedAction:
    """Wraps an action on messages, and reads the links of the dead tasks that it selects.

    With `skip_errbacks`, it withholds those whose errbacks may have undone their workflow.
    """

    def __init__(self, client: Client, verb: str, action: Action, *, skip_errbacks: bool) -> None:
        self._client, self._action, self._skip_errbacks = client, action, skip_errbacks
        self._sends = verb in ("redrive", "requeue", "move")
        self._use_of = StatusContext(client).use_of
        self._reader = EffectReader(client)
        self._unfinalized = UnfinalizedLetters(client)
        self._sent: Counter[Links] = Counter()
        self._skipped: Counter[Links] = Counter()
        self._warnings: dict[str, None] = {}

    def __call__(self, messages: list[MessageView]) -> ActionResult:
        # An unroutable task has not failed, so its errbacks have not run.
        if not self._sends or messages[0].queue == UNROUTABLE_TASKS:
            return self._action(messages)
        skipped = self._check_letters(messages)
        outcome = self._action([each for each in messages if each.id not in skipped])
        if skipped:
            outcome.add(ActionResult(len(skipped), skipped={AFTER_ERRBACK: len(skipped)}))
        return outcome

    def _check_letters(self, messages: list[MessageView]) -> set[int]:
        """Count the links of the dead tasks among these messages, and return the IDs to skip."""
        tasks = (each for each in messages if each.task and each.task_id)
        ids = [each.id for each in tasks if is_dead_letter(each, self._use_of)]
        letters = messages_by_id(self._client, messages[0].queue, ids, PREVIEW_MAX)
        links = {letter.id: self._links_of(letter) for letter in letters}
        self._reader.read_chords(links.values())
        skipped = set()
        for id, own in links.items():
            if self._skip_errbacks and self._reader.may_follow_errback(own):
                skipped.add(id)
            (self._skipped if id in skipped else self._sent)[own] += 1
        return skipped

    def _links_of(self, letter: MessageView) -> Links:
        links = read_links(letter.headers, letter.body, letter.properties)
        if links.errbacks and letter in self._unfinalized:
            links = links._replace(errbacks=())
        # The chord has counted the chain's last step as failed, and only a retry marks that step
        # as its replacement. Such a message has no body.
        if links.body is None or letter.headers.get("group") == links.chord:
            return links
        self._warnings[CHAINED_PART] = None
        return links.without_chord_steps()

    def effects(self) -> RetryEffects | None:
        """Return the effects of the messages so far that were not skipped, or None."""
        found = self._reader.effects(self._sent.elements(), self._warnings)
        return None if found == RetryEffects() else found

    def skipped_effects(self) -> RetryEffects | None:
        """Return the effects that the skipped messages would have, or None if there are none."""
        return self._reader.effects(self._skipped.elements()) if self._skipped else None
