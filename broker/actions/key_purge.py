"""The action that purges the waiting messages of one fairness key."""

import time
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, Report
from broker.actions.fields import ONLY_HTTP
from broker.actions.keys import KEYS, QueueName, key_text
from broker.errors import ConfigError
from broker.tasks.search_progress import report_progress
from broker.text.formatting import count_text
from broker.wire.access import Role
from broker.wire.keys import PurgeCursor, key_error
lazy from broker.client import Client
lazy from broker.client.queues.removals import RemovalCheck, unfinalized_lines

REQUEST_S: Final = 1.0
"""Time in seconds after which an HTTP request stops and returns a cursor."""


class KeyPurgeView(msgspec.Struct, kw_only=True):
    """The messages of a fairness key that were purged or, with `dry_run`, would be purged."""

    matched: int = 0  #: the sum of ready, scheduled and set_aside
    done: int = 0  #: number of messages removed; 0 with `dry_run`
    ready: int = 0
    scheduled: int = 0
    set_aside: int = 0
    next: tuple[int, int] | None = None
    """Cursor to pass as `after` to continue, or null if there are no more messages."""
    dry_run: bool
    unfinalized: int = 0  #: removed tasks that the full cluster may discard, which stay PENDING
    incomplete: bool = False  #: `unfinalized` is not 0


class PurgeKey(Action):
    """Remove the ready, scheduled and set-aside messages of one fairness key.

    The tasks become REVOKED. In-flight messages, dead letters and messages that are published after
    the purge starts are kept. `raftmq queue purge QUEUE --key KEY` is the same command.
    """

    command = "key purge"
    method = "POST"
    path = f"{KEYS}/purge"
    role = Role.APP
    asks = True
    body_name = "KeyPurge"
    counted = ("done",)

    name: QueueName
    key: Annotated[str, Meta(description="Value of the x-key header.")]
    after: Annotated[
        PurgeCursor | None,
        Meta(description="The `next` value from the previous response."),
        ONLY_HTTP,
    ] = None
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def __post_init__(self) -> None:
        # An unset shell variable must not select every message that has no key.
        if fault := key_error(self.key) if self.key else "must not be empty":
            raise ConfigError(f"key {fault}")

    def _purge(self, client: Client, *, dry_run: bool, within: float | None) -> KeyPurgeView:
        check = None if dry_run else RemovalCheck(client)
        total, started = KeyPurgeView(dry_run=dry_run), time.monotonic()
        for step in client.purge_key_steps(self.name, self.key, after=self.after, dry_run=dry_run):
            total.ready += step.ready
            total.scheduled += step.scheduled
            total.set_aside += step.set_aside
            total.matched, total.next = total.ready + total.scheduled + total.set_aside, step.next
            report_progress(f"{count_text(total.matched, 'message')} so far")
            if within is not None and time.monotonic() - started >= within:
                break
        total.done = 0 if dry_run else total.matched
        total.unfinalized = check.unfinalized([self.name]) if check and total.done else 0
        total.incomplete = bool(total.unfinalized)
        return total

    def plan(self, client: Client) -> Plan:
        seen = self._purge(client, dry_run=True, within=None)
        if not seen.matched:
            text = f"nothing to remove: {key_text(self.key, self.name)} has no waiting messages"
            return Plan(text, msgspec.to_builtins(seen), is_noop=True)
        return Plan(f"remove {self._amounts_text(seen)}", msgspec.to_builtins(seen))

    def act(self, client: Client) -> KeyPurgeView:
        return self._purge(client, dry_run=self.dry_run, within=REQUEST_S)

    def act_for_cli(self, client: Client) -> KeyPurgeView:
        return self._purge(client, dry_run=False, within=None)

    def report(self, client: Client, answer: KeyPurgeView) -> Report:
        lines = f"removed {self._amounts_text(answer)}", *unfinalized_lines(answer.unfinalized)
        return Report(lines, msgspec.to_builtins(answer), answer.incomplete)

    def _amounts_text(self, seen: KeyPurgeView) -> str:
        counts = {"ready": seen.ready, "scheduled": seen.scheduled, "set aside": seen.set_aside}
        states = ", ".join(f"{count:,} {state}" for state, count in counts.items() if count)
        text = f"{count_text(seen.matched, 'message')} of {key_text(self.key, self.name)}"
        return f"{text} ({states})" if states else text


ACTIONS: Final = (PurgeKey,)
