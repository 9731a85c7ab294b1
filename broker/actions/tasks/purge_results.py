"""The action that deletes old task results, to make space in a full cluster."""

from collections.abc import Iterator
from functools import partial
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.times import parse_duration_ms
from broker.errors import ConfigError
from broker.system.clock import now_ms
from broker.tasks.search_progress import report_progress
from broker.text.formatting import count_text, excerpt
from broker.wire import results as wire
from broker.wire.access import Role
lazy from broker.client import Client


class PurgedResultsView(msgspec.Struct, frozen=True):
    """The number of results that were deleted or, with `dry_run`, would be deleted."""

    results: int
    dry_run: bool


class PurgeResults(Action):
    """Delete old task results in all virtual hosts, to make space.

    Their tasks revert to PENDING, as when the results expire. The task history, open chords and
    saved groups are kept. Small results are stored in blocks, which are deleted only once the block
    itself is that old, so a few thousand results per shard can remain.

    \b
      raftmq task purge-results --older-than 12h --dry-run
    """

    command = "task purge-results"
    method = "POST"
    path = "/results/purge"
    role = Role.ADMIN
    asks = True
    operation_name = "purgeResults"
    body_name = "ResultsChoice"
    record = "purge results"
    counted = ("results",)

    older_than: Annotated[
        str,
        Meta(description="Minimum age of a result, such as 12h; 0s selects all."),
        InCommand(metavar="TIME", is_option=True),
    ]
    vhost: Annotated[
        str, Meta(description="Any virtual host; the results of all are deleted."), ONLY_HTTP
    ] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def __post_init__(self) -> None:
        self._age_ms()

    def _age_ms(self) -> int:
        # A user who types 12 may mean hours, but the number would be read as seconds.
        if (text := self.older_than.strip()).replace(".", "").isdigit():
            raise ConfigError(f"older_than '{excerpt(text)}' has no unit: use 30m or 12h")
        return parse_duration_ms("older_than", self.older_than)

    def _find(self, client: Client) -> Iterator[tuple[int, wire.OldResults]]:
        until_ms, shard, shards = max(0, now_ms() - self._age_ms()), 1, 1
        while shard <= shards:
            count = partial(wire.CountOldResults, shard=shard, until_ms=until_ms)
            old = wire.OldResults(*client.call(count, None))
            yield shard, old
            shard, shards = shard + 1, old.shards

    def _count(self, client: Client) -> PurgedResultsView:
        return PurgedResultsView(sum(old.count for _, old in self._find(client)), dry_run=True)

    def plan(self, client: Client) -> Plan:
        seen = self._count(client)
        shown, age = msgspec.to_builtins(seen), self.older_than.strip()
        if not seen.results:
            return Plan(f"nothing to delete: no result is older than {age}", shown, is_noop=True)
        results = count_text(seen.results, "result")
        text = f"delete {results} older than {age} in all virtual hosts"
        return Plan(text, shown, cautions=("their tasks will revert to PENDING",))

    def act(self, client: Client) -> PurgedResultsView:
        if self.dry_run:
            return self._count(client)
        total = 0
        for shard, old in self._find(client):
            purge, left = partial(wire.PurgeResults, shard=shard, before=old.before), old.count
            while left > 0 and (deleted := client.call(purge, None)):
                left, total = left - deleted, total + deleted
                report_progress(f"deleted {count_text(total, 'result')}")
        return PurgedResultsView(total, dry_run=False)

    def report(self, client: Client, answer: PurgedResultsView) -> Report:
        return Report(
            f"deleted {count_text(answer.results, 'result')}", msgspec.to_builtins(answer)
        )


ACTIONS: Final = (PurgeResults,)
