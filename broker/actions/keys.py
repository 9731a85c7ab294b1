"""Actions that list a queue's fairness keys and set their weights, limits and holds."""

from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import Action, DoneView, ReadAction, Report
from broker.actions.fields import InCommand
from broker.actions.queues import QUEUE
from broker.actions.shell_words import command_line
from broker.errors import ConfigError
from broker.tables import Columns, format_item_table, pairs
from broker.text.formatting import age_text, printable, timestamp_text
from broker.wire.access import Role
from broker.wire.key_limits import RUNNING_MAX
from broker.wire.keys import KEYS_LISTED_MAX, TOP_KEYS, WEIGHT_MAX, KeysView, KeyView
lazy from broker.client import Client
lazy from broker.client.session.durations import parse_duration

KEYS: Final = f"{QUEUE}/keys"

QueueName = Annotated[str, InCommand(name="queue")]
KeyName = Annotated[
    str, Meta(description='Value of the x-key header; "" selects messages without the header.')
]

COLUMNS: Final[Columns] = {
    "KEY": lambda each: each.key or "(none)",
    "READY": lambda each: each.ready,
    "RUNNING": lambda each: each.running,
    "OLDEST": lambda each: age_text(each.oldest_age_s),
    "BLOCKED BY": lambda each: blocked_by_text(each),
    "WEIGHT": lambda each: each.weight,
    "MAX RUNNING": lambda each: each.running_max or "-",
    "RATE": lambda each: each.rate or "-",
}


def blocked_by_text(key: KeyView) -> str:
    """Name the hold or limit that delays a key's ready messages."""
    if key.held_until_ms is not None:
        return f"on hold until {timestamp_text(key.held_until_ms)}"
    return key.waits_for or "-"


def key_text(key: str, queue: str) -> str:
    """Name a fairness key and its queue."""
    whose = f"key '{printable(key)}'" if key else "the default key"
    return f"{whose} in queue '{queue}'"


class ListKeys(ReadAction):
    """List a queue's fairness keys, ordered by the number of ready messages.

    The fairness key is the value of a message's x-key header. RUNNING includes reserved tasks.
    BLOCKED BY names the limit or key hold that is delaying the key's ready messages.
    """

    command = "queue keys"
    path = KEYS
    operation_name = "listKeys"

    name: str
    key: Annotated[str, Meta(description="Show only this fairness key.")] = ""
    limit: Annotated[
        int, Meta(ge=1, le=KEYS_LISTED_MAX, description="Maximum number of keys to list.")
    ] = TOP_KEYS

    def act(self, client: Client) -> KeysView:
        return client.queue_keys(self.name, self.limit, key=self.key or None)

    def rows(self, answer: KeysView) -> list[KeyView]:
        return answer.keys

    def text(self, answer: KeysView) -> str:
        if answer.keys:
            lines = [format_item_table(answer.keys, COLUMNS)]
        elif self.key:
            lines = [f"{key_text(self.key, self.name)} has no messages and no settings"]
        else:
            lines = [f"No messages in queue '{self.name}' have a fairness key (the x-key header)."]
        if not self.key and answer.total > len(answer.keys):
            lines.append(
                f"\n{len(answer.keys):,} of {answer.total:,} keys; use --limit to see more"
            )
        if answer.limits:
            lines.append(f"\nqueue limits: {pairs(answer.limits)}")
        return "\n".join(lines)


class SetKey(Action):
    """Set the weight, concurrency limit and rate limit of a fairness key.

    The new settings replace all previous ones and apply immediately, including to waiting messages.
    With no options, the key returns to the queue's defaults. The settings are deleted with the
    queue.

    \b
      raftmq key set mail customer-17 --weight 3 --running 10 --rate 600/m
    """

    command = "key set"
    method = "PUT"
    path = KEYS
    role = Role.OPERATOR
    body_name = "KeySettings"

    name: QueueName
    key: KeyName
    weight: Annotated[
        int,
        Meta(
            ge=1, le=WEIGHT_MAX, description="The key's share of workers, relative to other keys."
        ),
    ] = 1
    running: Annotated[
        int,
        Meta(
            ge=0,
            le=RUNNING_MAX,
            description="Concurrency limit; 0 uses the queue's running-per-key.",
        ),
    ] = 0
    rate: Annotated[str, Meta(description="Rate limit, such as 60/m. Overrides rate-per-key.")] = ""

    def act(self, client: Client) -> DoneView:
        client.set_key(
            self.name, self.key, weight=self.weight, running=self.running or None, rate=self.rate
        )
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        own = {"weight": self.weight, "running": self.running, "rate": self.rate}
        if tuple(own.values()) == (1, 0, ""):
            return Report(f"{key_text(self.key, self.name)} now uses the queue's defaults", own)
        given = pairs({name: value for name, value in own.items() if value})
        return Report(f"updated {key_text(self.key, self.name)}: {given}", own)


class HoldKey(Action):
    """Put a fairness key on hold for a time, without affecting other keys.

    Running tasks are not interrupted. The hold replaces any previous one, including a hold
    requested by a task. A time of 0 releases the hold.

    \b
      raftmq key hold mail customer-17 10m
    """

    command = "key hold"
    method = "POST"
    path = f"{KEYS}/hold"
    role = Role.OPERATOR
    body_name = "KeyHold"

    name: QueueName
    key: KeyName
    time: Annotated[
        str | float, Meta(description="Seconds, or a duration such as 15m or 2h; at most 31 days.")
    ]

    def _seconds(self) -> float:
        try:
            return parse_duration(str(self.time))
        except ValueError as error:
            raise ConfigError(f"time {printable(str(self.time))!r} is {error}") from error

    def act(self, client: Client) -> DoneView:
        client.hold_key(self.name, self.key, self._seconds())
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        whose, seconds = key_text(self.key, self.name), self._seconds()
        if not seconds:
            return Report(f"{whose} is not on hold", {"seconds": 0})
        again = command_line("key hold", self.name, self.key, "0")
        text = f"{whose} is on hold for {age_text(seconds)}; to release it, run `{again}`"
        return Report(text, {"seconds": seconds})


ACTIONS: Final = (ListKeys, SetKey, HoldKey)
