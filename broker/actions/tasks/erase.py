"""The action that erases runs from the task history."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Plan, Report
from broker.actions.fields import ONLY_COMMAND, ONLY_HTTP, SearchText
from broker.actions.tasks.run_filters import RunFilters
from broker.actions.times import check_not_split
from broker.errors import ConfigError
from broker.tasks.search_progress import report_progress
from broker.text.encoded_bodies import DECOMPRESSED_MAX
from broker.text.formatting import count_text, counted_names_text, printable
from broker.wire.access import Role
from broker.wire.erasure import Remaining
lazy from broker.client import Client
lazy from broker.tasks.repair.erase import erase_runs

NAMES_SHOWN: Final = 3
IDS_SHOWN: Final = 20


class ErasureView(msgspec.Struct, frozen=True, kw_only=True):
    """The amount of data that was erased or, with `dry_run`, would be erased."""

    runs: int  #: runs in the task history, with their arguments, errors and stored messages
    results: int
    dead_letters: int
    last_errors: int  #: error messages in the task statistics that match on their own
    names: dict[str, int]  #: number of runs, by task name
    chords: int  #: failed chords, which can no longer be repaired
    remaining: Remaining
    dry_run: bool
    incomplete: bool  #: `remaining` is not empty


class EraseRuns(RunFilters, kw_only=True):
    """Permanently delete task runs from the history, with their results and dead letters.

    Select runs with a phrase such as an email address, with the filters of `raftmq task list`, or
    with both. WORDS and --text must occur as one phrase, which may also be in a traceback or a
    stored message. Without other filters, every result, dead letter and failed chord that contains
    the phrase is deleted too, and matching queued messages and schedule entries are reported.

    Matching last errors are removed from the statistics, but run counts are kept. Tasks that have
    not finished are not affected, and a running task with a matching checkpoint is reported. To
    remove the deleted bytes from a node's files, run `raftmq node compact --erase-deleted`
    afterward. Exits with 1 if matching data may remain, except in a dry run.
    """

    command = "task erase"
    method = "POST"
    path = "/history/erase"
    role = Role.OPERATOR
    asks = True
    operation_name = "eraseRuns"
    body_name = "ErasureChoice"
    record = "erase runs"
    counted = ("runs",)
    masked = ("text", "cause", "key", "task_id", "root_id", "group_id")

    words: Annotated[tuple[SearchText, ...], ONLY_COMMAND] = ()
    embedded: Annotated[
        bool,
        Meta(
            description="Also erase an email address within a longer name, such as "
            "ann@example.org.csv or another person's mary.ann@example.org."
        ),
    ] = False
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if not all(word.strip() for word in self.words):
            raise ConfigError("the phrase is blank: specify a value or omit it")
        check_not_split("since", self.since, self.words)
        check_not_split("until", self.until, self.words)
        if self.words and self.containing:
            raise ConfigError("specify the phrase either as WORDS or with --text")
        self.containing, self.words = self.containing or " ".join(self.words), ()
        if self.containing and not any(map(str.isalnum, self.containing)):
            raise ConfigError("the phrase must contain a letter or a digit")
        if self.embedded and "@" not in self.containing:
            raise ConfigError("embedded applies only to a phrase with an email address")
        if not self.filters():
            raise ConfigError(
                "select runs with a phrase or a filter such as task or until; until 0s selects the "
                "whole history"
            )

    def _erase(self, client: Client, *, dry_run: bool) -> ErasureView:
        erased = erase_runs(
            client,
            self.task_filter(client),
            dry_run=dry_run,
            selects_task=self.selects_task,
            progress=report_progress,
            embedded=self.embedded,
        )
        erased.names = dict(Counter(erased.names).most_common())
        incomplete = erased.remaining != Remaining()
        return ErasureView(**msgspec.structs.asdict(erased), dry_run=dry_run, incomplete=incomplete)

    def _notes(self, view: ErasureView) -> Iterator[str]:
        yield from _describe_remaining(view.remaining)
        if not self.containing or len(self.filters()) > 1:
            yield (
                "not searched: failed chords and the results of unsent chain steps. To include "
                "them, erase by phrase without other filters"
            )

    def plan(self, client: Client) -> Plan:
        seen = self._erase(client, dry_run=True)
        shown, amounts = msgspec.to_builtins(seen), _amounts_text(seen)
        notes = tuple(self._notes(seen))
        if amounts:
            return Plan(f"erase {amounts}", shown, notes=notes)
        text = "nothing to erase: no finished task matches"
        if self.containing:
            text += f" the phrase {self.containing!r} (one phrase, whole words, no wildcards)"
        return Plan(text, shown, is_noop=True, notes=notes, is_incomplete=seen.incomplete)

    def act(self, client: Client) -> ErasureView:
        return self._erase(client, dry_run=self.dry_run)

    def report(self, client: Client, answer: ErasureView) -> Report:
        lines = (
            f"erased {_amounts_text(answer) or 'nothing'}",
            *self._notes(answer),
            "to remove the bytes from disk too, see `raftmq manual personal-data`",
        )
        return Report(lines, msgspec.to_builtins(answer), answer.incomplete)


def _describe_remaining(remaining: Remaining) -> Iterator[str]:
    """Yield a line for each kind of data that is not erased, with the remedy."""
    if remaining.messages:
        yield (
            f"not erased: {count_text(sum(remaining.messages.values()), 'unfinished message')} in "
            f"{_names_text(list(remaining.messages))}. Wait for the tasks or revoke them, and "
            "erase again"
        )
        yield from _id_lines(remaining.task_ids)
    if remaining.embedded:
        yield (
            f"not erased: {count_text(remaining.embedded, 'record')} with the address inside a "
            "longer name, such as a file name or another person's address. Include all with "
            "--embedded, or erase single tasks with --task-id"
        )
        yield from _id_lines(remaining.embedded_task_ids)
    if remaining.running_chords:
        yield (
            f"not erased: results in {count_text(remaining.running_chords, 'running chord')}. "
            "Erase again when no part is left to run"
        )
    if remaining.unfinalized_tasks:
        yield (
            f"not searched: {count_text(remaining.unfinalized_tasks, 'removed task')} that no "
            "worker has finalized yet. Let a worker finalize them, and erase again"
        )
    named = 0
    for application, names in remaining.schedule_names.items():
        named += len(names)
        for name in names:
            yield f"not erased: schedule entry {name!r} of application {application!r}"
    if remaining.schedule_entries > named:
        yield f"not erased: {remaining.schedule_entries - named:,} more in the schedule"
    if named:
        yield "change these entries with `raftmq schedule set`, or use `raftmq schedule delete`"
    if remaining.incomplete_queues:
        yield (
            f"the search of {_names_text(remaining.incomplete_queues)} was cut short by too many, "
            "too large or inaccessible messages. Check the rest with `raftmq queue browse`"
        )
    if unreadable := remaining.unreadable_messages:
        messages = count_text(sum(unreadable.values()), "encrypted or unreadable message")
        yield (
            f"not searched: {messages} in {_names_text(list(unreadable))}. Wait for the tasks or "
            "remove the messages, and erase again"
        )
    if truncated := remaining.truncated_runs:
        yield (
            f"not fully searched: {count_text(sum(truncated.values()), 'run')} of "
            f"{_names_text(list(truncated))} whose arguments the history has only in part. Erase "
            "them with --task or --task-id and no phrase, or let them expire"
        )
    remedy = "Erase their runs with --task or --task-id and no phrase, or let them expire"
    for counts, noun in (
        (remaining.unreadable_runs, "stored message"),
        (remaining.unreadable_results, "result"),
    ):
        if counts:
            amount = count_text(sum(counts.values()), f"encrypted or unreadable {noun}")
            yield f"not searched: {amount} of {_names_text(list(counts))}. {remedy}"
    if remaining.large_results:
        yield (
            f"not searched: {count_text(remaining.large_results, 'compressed result')} of over "
            f"{DECOMPRESSED_MAX >> 20} MiB, in any virtual host. {remedy}"
        )
    if remaining.external_results:
        yield (
            f"not erased: the results of {count_text(remaining.external_results, 'task')} in "
            "another result backend, such as Redis. Call `AsyncResult(id).forget()` for each. The "
            "IDs are erased with their runs, so a repeated erasure does not list them"
        )
        yield from (f"  task {printable(id)}" for id in remaining.external_task_ids)
        if more := remaining.external_results - len(remaining.external_task_ids):
            yield f"  and {more:,} more; to list all IDs, erase in parts with --until"
    if remaining.incomplete_schedules:
        yield (
            f"not searched: unreadable schedule entries of "
            f"{_names_text(remaining.incomplete_schedules)}. See `raftmq schedule list`"
        )


def _id_lines(ids: Sequence[str]) -> Iterator[str]:
    yield from (f"  task {printable(id)}" for id in ids[:IDS_SHOWN])
    if ids[IDS_SHOWN:]:
        yield "  and more, which --json lists"


def _names_text(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + (", ..." if names[NAMES_SHOWN:] else "")


def _amounts_text(seen: ErasureView) -> str:
    listed = counted_names_text(seen.names, NAMES_SHOWN)
    others = (
        (seen.results, "result"),
        (seen.dead_letters, "dead letter"),
        (seen.last_errors, "last error"),
    )
    parts = [f"{count_text(seen.runs, 'run')} ({listed})"] if seen.runs else []
    parts += [count_text(count, noun) for count, noun in others if count]
    if seen.chords:
        parts.append(f"{count_text(seen.chords, 'failed chord')} (no longer repairable by a retry)")
    return ", ".join(parts)


ACTIONS: Final = (EraseRuns,)
