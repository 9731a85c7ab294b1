"""Checks the errbacks and next steps of the dead letters that a bulk action sends again."""

from collections import Counter
from typing import Final

from broker.errors import InvalidArgument
from broker.tasks.model.dead_letters import is_dead_letter
from broker.tasks.model.links import Links, read_links
from broker.tasks.repair import retry
from broker.tasks.repair.effect_views import RetryEffects
from broker.tasks.repair.failed_runs import read_kept_details, runs_of_kept
from broker.tasks.repair.kept import kept_tasks, newest_by_id
from broker.tasks.repair.retry import Selection, Verdict
from broker.tasks.repair.retry_effects import EffectReader
from broker.tasks.repair.unfinalized import UnfinalizedLetters
from broker.tasks.selection import Action, ActionResult, Target, action_of, messages_by_id
from broker.tasks.status_context import StatusContext
from broker.wire.queues import LOST_OUTCOME, LOST_TASKS, PREVIEW_MAX, UNROUTABLE_TASKS, MessageView
from broker.wire.tasks import TaskFilter
lazy from broker.client.client import Client

AFTER_ERRBACK: Final = "the task's errbacks have run or are unknown"
CHAINED_PART: Final = (
    "a chord's body will not run, because its failed part is a chain, which a dead letter cannot "
    "repair: use `raftmq task retry TASK_ID` instead, with --force if the task was already redriven"
)

NOT_A_TASK: Final = "the message is not a task (use `raftmq queue move`)"
_SKIPPED: Final = {
    Verdict.ALREADY: "the task has been retried, queued or run again",
    Verdict.SUCCEEDED: "the task has since succeeded",
    Verdict.WITHOUT_QUEUE: "the task's queue no longer exists (use --to to choose a destination)",
    Verdict.UNVERIFIED: "an interrupted retry may have run (use `raftmq task retry ID --force`)",
    Verdict.CANCELED: "the task's workflow has been canceled",
    Verdict.SKIPPED_ERRBACKS: AFTER_ERRBACK,
}


def observe_change(
    client: Client,
    queue: str,
    verb: str,
    target: Target | None,
    *,
    dry_run: bool,
    skip_errbacks: bool,
) -> ObservedAction:
    """Return the action for a verb of the CLI or HTTP API; see `action_of`."""
    change = action_of(client, queue, verb, target, dry_run=dry_run)
    if (queue, verb) != (LOST_TASKS, "redrive"):
        return ObservedAction(client, verb, change, skip_errbacks=skip_errbacks)
    exchange, to = target or ("", "")
    if exchange or to is None:
        raise InvalidArgument(f"exchange: a redrive of {LOST_TASKS} can only send to a queue")
    return _LostRedrive(client, change, to, dry_run=dry_run, skip_errbacks=skip_errbacks)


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
        self._has_lost = False
        self.through = 0  #: the highest message ID so far; see `Selection.through`

    def __call__(self, messages: list[MessageView]) -> ActionResult:
        self.through = max(self.through, *(each.id for each in messages))
        self._has_lost |= messages[0].queue == LOST_TASKS
        return self._apply(messages)

    def _apply(self, messages: list[MessageView]) -> ActionResult:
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

    def cautions(self) -> list[str]:
        """Return what an operator must know about the messages so far, besides their effects."""
        return [LOST_OUTCOME] if self._has_lost else []

    def effects(self) -> RetryEffects | None:
        """Return the effects of the messages so far that were not skipped, or None."""
        found = self._reader.effects(self._sent.elements(), self._warnings)
        return None if found == RetryEffects() else found

    def skipped_effects(self) -> RetryEffects | None:
        """Return the effects that the skipped messages would have, or None if there are none."""
        return self._reader.effects(self._skipped.elements()) if self._skipped else None


class _LostRedrive(ObservedAction):
    """Retries lost tasks. Under its own ID, a task would keep its failure and its failed chord."""

    def __init__(
        self, client: Client, change: Action, to: str, *, dry_run: bool, skip_errbacks: bool
    ) -> None:
        super().__init__(client, "redrive", change, skip_errbacks=skip_errbacks)
        self._to, self._is_dry_run = to, dry_run

    def _apply(self, messages: list[MessageView]) -> ActionResult:
        client, tasks = self._client, list(kept_tasks(messages))
        runs = runs_of_kept(client, list(newest_by_id(tasks).values()))
        runs = read_kept_details(client, runs)
        chosen = retry.assign_verdicts(client, Selection(TaskFilter()), runs, queue=self._to)
        self._reader.read_chords(run.links for run in runs)
        if self._skip_errbacks:
            chosen.skip_errbacks(self._reader)
        if not self._is_dry_run:
            retry.send_retries(client, chosen, queue=self._to)
        self._sent.update(run.links for run in chosen.runs(Verdict.SENT))
        self._skipped.update(run.links for run in chosen.runs(Verdict.SKIPPED_ERRBACKS))
        verdicts = {run.task_id: verdict for run, verdict in chosen.verdicts.items()}
        verdicts |= {run.task_id: Verdict.SENT for run in chosen.leftovers}
        outcome = ActionResult(len(messages))
        places = {run.kept for run in runs}
        for task in tasks:
            verdict = verdicts[task.end.task_id] if task.place in places else Verdict.ALREADY
            if why := _SKIPPED.get(verdict):
                outcome.skip(why)
            elif not self._is_dry_run:
                outcome.done += 1
        if others := len(messages) - len(tasks):
            outcome.skipped[NOT_A_TASK] = others
        return outcome
