"""The action that shows each fairness key's backlog next to its runs in the task history."""

import heapq
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.keys import blocked_by_text
from broker.actions.shared_searches import SharedSearches
from broker.actions.tasks.history_as_text import HISTORY_DISABLED, seconds_text
from broker.actions.tasks.run_filters import Since, Until, parse_period
from broker.actions.times import check_time
from broker.errors import ConfigError, NotFound
from broker.system.clock import now_ms
from broker.tables import Columns, format_item_table
from broker.tasks.gap_notes import partial_text
from broker.tasks.search_progress import report_search_progress
from broker.text.formatting import age_text, count_text, printable, timestamp_text
from broker.wire.key_runs import KeyRuns
from broker.wire.keys import KEYS_PER_QUEUE_MAX, TOP_KEYS, KeysView, KeyView, key_error
from broker.wire.queues import OPERATOR_QUEUES
lazy from broker.client import Client
lazy from broker.client.queues.statuses import own_queues

ROWS_MAX: Final = 200
QUEUES_MAX: Final = 100
"""Maximum number of queues whose keys are listed. Those with the most ready messages come first."""
COUNTED_KEYS_MAX: Final = KEYS_PER_QUEUE_MAX
"""Maximum number of keys whose runs are counted. Those with the most recent runs come first."""
REQUEST_S: Final = 1.5
"""Time in seconds after which an HTTP request stops searching the history."""
DEFAULT_PERIOD_MS: Final = 3_600_000

type QueueAndKey = tuple[str, str]


class KeyStats(KeyView, frozen=True, kw_only=True):
    """A fairness key's current state in a queue, and its runs that finished in a period."""

    queue: str
    runs: int  #: excludes tasks that were revoked or merged before they started
    failed: int  #: final failures: the states failure, rejected and lost
    revoked: int  #: tasks that were revoked, expired or purged
    ran_total_s: float  #: total time for which the runs occupied worker slots


class KeyStatsView(msgspec.Struct, frozen=True, kw_only=True):
    """The top fairness keys of a virtual host or queue."""

    keys: list[KeyStats]
    has_more: bool  #: further keys exist
    since_ms: int  #: start of the period, or of the task history if that is later
    until_ms: int
    ran_total_s: float  #: of all keys that match the filters, including those that are not listed
    has_runs: bool  #: false if runs cannot be counted, in which case all run counts are 0
    notes: list[str]  #: reasons why the statistics are incomplete


@dataclass(slots=True)
class _RunCounts:
    since_ms: int
    until_ms: int
    by_key: dict[QueueAndKey, KeyRuns] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    is_available: bool = True


_searches: Final = SharedSearches[_RunCounts]()

_ORDERS: Final[Mapping[str, Callable[[int, KeyRuns], tuple[int, ...]]]] = {
    "ready": lambda ready, each: (-ready, -each.ran_us),
    "runs": lambda ready, each: (-each.runs, -ready),
    "failed": lambda ready, each: (-each.failed, -ready),
    "busy": lambda ready, each: (-each.ran_us, -ready),
}

_BACKLOG_COLUMNS: Final[Columns] = {
    "KEY": lambda each: each.key or "(none)",
    "QUEUE": lambda each: each.queue,
    "READY": lambda each: each.ready,
    "RUNNING": lambda each: each.running,
    "OLDEST": lambda each: age_text(each.oldest_age_s),
}
_RUN_COLUMNS: Final[Columns] = {
    "RUNS": lambda each: each.runs,
    "FAILED": lambda each: each.failed,
    "REVOKED": lambda each: each.revoked,
    "RUN TOTAL": lambda each: seconds_text(each.ran_total_s or None),
}


class ShowKeyStats(ReadAction, kw_only=True):
    """Show the backlog, runs, failures and worker time of each fairness key (tenant).

    A key has one row for each queue that it uses. Runs are counted in the task history, for the
    last hour by default. Use `--sort busy` to find the tenants that use the most worker time.
    """

    command = "key stats"
    path = "/keys"
    operation_name = "getKeyStats"
    asks_for_vhost = True

    queue: Annotated[str, Meta(description="Show only this queue."), InCommand(metavar="NAME")] = ""
    key: Annotated[
        str, Meta(description="Show only this fairness key."), InCommand(metavar="KEY")
    ] = ""
    since: Since = ""
    until: Until = ""
    sort: Annotated[Literal["ready", "runs", "failed", "busy"], Meta(description="Sort order.")] = (
        "ready"
    )
    limit: Annotated[
        int, Meta(ge=1, le=ROWS_MAX, description="Maximum number of keys to list.")
    ] = TOP_KEYS

    def __post_init__(self) -> None:
        check_time("since", self.since)
        check_time("until", self.until)
        if fault := key_error(self.key):
            raise ConfigError(f"key {fault}")

    def act(self, client: Client) -> KeyStatsView:
        # Only the run counts are shared, so that a hold or a purge shows immediately.
        address = client.address
        query = address.nodes, address.vhost, self.since, self.until, self.queue, self.key
        return self._stats(
            client, _searches.get(query, lambda: self._count_runs(client, REQUEST_S))
        )

    def act_for_cli(self, client: Client) -> KeyStatsView:
        return self._stats(client, self._count_runs(client, None))

    def _stats(self, client: Client, counts: _RunCounts) -> KeyStatsView:
        since_ms, notes = counts.since_ms, list(counts.notes)
        if counts.is_available:
            since_ms = max(since_ms, client.tasks.size().oldest_ms or 0)
        queues = self._keyed_queues(client, notes)
        if len(queues) > QUEUES_MAX:
            notes.append(
                f"Only the backlogs of the {QUEUES_MAX} longest queues were searched for keys."
            )
        listings = {
            name: self._list(client, name, self.key or None) for name in queues[:QUEUES_MAX]
        }
        live = {(name, each.key): each for name, seen in listings.items() for each in seen.keys}
        keyed = {*queues, *(name for name, key in counts.by_key if key)}
        runs = {at: each for at, each in counts.by_key.items() if at[0] in keyed}
        runs |= {at: KeyRuns(*at) for at in live if at not in runs}

        def rank(at: QueueAndKey) -> tuple[object, ...]:
            ready, running = (live[at].ready, live[at].running) if at in live else (0, 0)
            return (*_ORDERS[self.sort](ready, runs[at]), -running, at)

        cut = {name for name, seen in listings.items() if seen.total > self.limit and not self.key}
        unlisted = cut.union(queues[QUEUES_MAX:])
        rows = []
        for name, key in heapq.nsmallest(self.limit, runs, key=rank):
            state = live.get((name, key))
            if state is None and name in unlisted:
                state = next(iter(self._list(client, name, key).keys), None)
            rows.append(_row(state, runs[name, key]))
        return KeyStatsView(
            keys=rows,
            has_more=len(runs) > self.limit or bool(cut),
            since_ms=min(since_ms, counts.until_ms),
            until_ms=counts.until_ms,
            ran_total_s=sum(each.ran_us for each in runs.values()) / 1e6,
            has_runs=counts.is_available,
            notes=notes,
        )

    def _keyed_queues(self, client: Client, notes: list[str]) -> list[str]:
        """Return the selected queues that have fairness keys, longest first, and note any gap."""
        queues = own_queues(client, self.queue) if self.queue else own_queues(client, having="keys")
        if self.queue and not queues:
            client.queue_keys(self.queue, 1)  # raises the usual error for a missing queue
        if not self.queue:  # dead letters are not a backlog
            queues = [each for each in queues if each.name not in OPERATOR_QUEUES]
        if warning := partial_text(queues):
            notes.append(warning)
        queues.sort(key=lambda each: -each.ready)
        return [each.name for each in queues if each.keys is not None]

    def _list(self, client: Client, queue: str, key: str | None) -> KeysView:
        try:
            return client.queue_keys(queue, self.limit, key=key)
        except NotFound:
            return KeysView()  # the queue was deleted in the meantime

    def _count_runs(self, client: Client, within: float | None) -> _RunCounts:
        since_ms, until_ms = parse_period(client, self.since, self.until)
        if since_ms is None:
            since_ms = (until_ms or now_ms()) - DEFAULT_PERIOD_MS
        period = since_ms, until_ms or now_ms()
        if not (size := client.tasks.size()).keep_ms:
            note = f"Runs are not counted: {HISTORY_DISABLED}."
            return _RunCounts(*period, notes=[note], is_available=False)
        counts, started, has_dropped = _RunCounts(*period), time.monotonic(), False
        if since_ms < (complete_ms := size.runs_since_ms or 0):
            # Before then, only failures are left, which would distort the failure rates.
            counts.since_ms = since_ms = complete_ms
            counts.notes.append(f"Runs before {timestamp_text(since_ms)} have been deleted.")
        for found in client.tasks.key_runs(since_ms, until_ms, self.queue, self.key):
            for each in found.keys:
                if (known := counts.by_key.get((each.queue, each.key))) is not None:
                    known.add(each)
                elif len(counts.by_key) < COUNTED_KEYS_MAX:
                    counts.by_key[each.queue, each.key] = each
                else:
                    has_dropped = True
            report_search_progress(found.left)
            if found.next and within is not None and time.monotonic() - started >= within:
                counts.notes.append(
                    "Run counts are lower bounds, because the search stopped with "
                    f"{count_text(found.left, 'older run')} left. Choose a shorter period."
                )
                break
        if has_dropped:
            counts.notes.append(
                f"Runs are counted only for the {COUNTED_KEYS_MAX:,} most recently active keys."
            )
        return counts

    def rows(self, answer: KeyStatsView) -> list[KeyStats]:
        return answer.keys

    def text(self, answer: KeyStatsView) -> str:
        if not answer.keys:
            empty = "No messages or runs in this period have a fairness key (the x-key header)."
            if self.key:
                empty = (
                    f"Key '{printable(self.key)}' has no messages and no runs in this period. "
                    "The name must match exactly; omit --key to list the keys."
                )
            return "\n".join((empty, *answer.notes))
        columns = {**_BACKLOG_COLUMNS, **(_RUN_COLUMNS if answer.has_runs else {})}
        lines = [format_item_table(answer.keys, {**columns, "BLOCKED BY": blocked_by_text}, 3), ""]
        if answer.has_runs:
            start, end = timestamp_text(answer.since_ms), timestamp_text(answer.until_ms)
            lines.append(f"Runs from {start} to {end}.")
        if answer.has_more:
            lines.append("There are more keys; use --limit, --sort or --key to see them.")
        return "\n".join((*lines, *answer.notes))


def _row(state: KeyView | None, runs: KeyRuns) -> KeyStats:
    return KeyStats(
        **msgspec.structs.asdict(state or KeyView(key=runs.key, ready=0, running=0)),
        queue=runs.queue,
        runs=runs.runs,
        failed=runs.failed,
        revoked=runs.revoked,
        ran_total_s=runs.ran_us / 1e6,
    )


ACTIONS: Final = (ShowKeyStats,)
