"""The `raftmq queue` and `raftmq message` commands.

list, show                     queue statistics
peek, browse                   inspect messages without consuming them
purge, move, requeue, redrive  act on all or selected messages
create, bind, pause, delete    manage the queue itself
"""

from typing import Any, Final

import click
import msgspec
from click.core import ParameterSource

from broker.actions.key_purge import PurgeKey
from broker.actions.messages_as_text import MESSAGES, PEEKED, PEEKED_KEPT
from broker.actions.queues import queue_status
from broker.actions.shell_words import command_line, quoted
from broker.cli.action_commands import add_actions, run_action
from broker.cli.commands.completion import queue_names
from broker.cli.commands.exchanges import (
    all_bindings_option,
    show_bindings,
)
from broker.cli.confirmation import confirm, dry_run_option, yes_option
from broker.cli.connection import connected, json_option, options, print_result, url_option
from broker.cli.message_selection import (
    change_messages,
    errbacks_option,
    filter_options,
    selection,
    state_option,
    suggest_task_names,
)
from broker.cli.output import Group, RepeatableCommand
from broker.cli.terminal import echo
from broker.escaping import escape_line
from broker.tables import Columns, format_item_table, kind_text
from broker.tasks.gap_notes import partial_text
from broker.text.formatting import age_text, count_text, printable
from broker.wire.access import Role
from broker.wire.queues import LIMIT_MAX, MessageView, PageView, state_label
from broker.wire.status import QueueStatus
lazy from broker.actions.rehearsal import require_role
lazy from broker.client import Client
lazy from broker.tasks.selection import filter_by_state

BROWSED = 100
HOSTS_NAMED = 5
PAGES_MAX = 50
"""Maximum number of pages that `browse` reads when few messages match its filters."""

QUEUES: Final[Columns] = {
    "VHOST": lambda q: q.vhost,
    "NAME": lambda q: q.name,
    "READY": lambda q: q.ready,
    "CONSUMERS": lambda q: q.consumers,
    "PAUSED": lambda q: q.is_paused,
    "SCHEDULED": lambda q: q.scheduled_for_later,
    "SET ASIDE": lambda q: q.set_aside_count,
    "IN FLIGHT": lambda q: q.checked_out,
    "DEAD": lambda q: q.parked,
    "OLDEST": lambda q: age_text(q.oldest_age_s),
    "IN/s": lambda q: q.publish_rate,
    "OUT/s": lambda q: q.deliver_rate,
    "SHARD": lambda q: q.shard,
    "KIND": lambda q: kind_text(q, "durable", "exclusive", "auto_delete"),
    "POLICY": lambda q: q.policy,
}
KEPT: Final = 5
"""Number of leading columns that are shown even in a narrow terminal.

These columns are enough to see why a queue is stalled.
"""

queue_argument = click.argument("name", shell_complete=queue_names)
confirmation_options = options(dry_run_option, yes_option, url_option, json_option)
target_options = options(
    click.option("--to", metavar="QUEUE", help="The destination queue."),
    click.option("--exchange", metavar="NAME", help="The destination exchange, instead of --to."),
    click.option(
        "--routing-key",
        metavar="KEY",
        help="Routing key for --exchange. By default each message keeps its own.",
    ),
)


@click.group("queue", cls=Group)
def queue() -> None:
    """Manage queues and their messages."""


@queue.command("list", cls=RepeatableCommand)
@click.option(
    "--all",
    "all_of_them",
    is_flag=True,
    help="Include exclusive queues and queues of other virtual hosts.",
)
@url_option
@json_option
def list_queues(all_of_them: bool, url: str, as_json: bool) -> None:
    """List the queues in the virtual host.

    Exclusive queues, such as the event queues of workers, are listed only with --all. JSON output
    always includes all queues.
    """
    with connected(url) as client:
        seen, vhost = _fetch_queues(client), client.address.vhost
    if not all_of_them and not as_json:
        hidden = _hidden_text(seen, vhost)
        seen = [q for q in seen if q.vhost == vhost and not q.exclusive]
        if hidden:
            echo(hidden, err=True)
    if warning := partial_text(seen):
        echo(warning, err=True)
    columns = dict(QUEUES)
    if not any(q.set_aside for q in seen):
        del columns["SET ASIDE"]
    print_result(seen, as_json, lambda: format_item_table(seen, columns, kept=KEPT))


@queue.command("bindings", cls=RepeatableCommand)
@click.argument("name", required=False, shell_complete=queue_names)
@options(all_bindings_option, url_option, json_option)
def list_bindings(name: str | None, all_of_them: bool, url: str, as_json: bool) -> None:
    """List the bindings of queue NAME, or of all queues.

    Bindings to the default exchange are not listed.
    """
    show_bindings(url, as_json, "queue", name, all_of_them=all_of_them)


@queue.command("peek", cls=RepeatableCommand)
@queue_argument
@click.option(
    "-n",
    "--count",
    default=10,
    type=click.IntRange(1, LIMIT_MAX),
    show_default=True,
    help="Maximum number of messages to show.",
)
@url_option
@json_option
def peek(name: str, count: int, url: str, as_json: bool) -> None:
    """Show the next ready messages and the start of their bodies, without consuming them."""
    with connected(url) as client:
        page = client.browse(name, limit=count)
    show = command_line("queue show", name)
    nothing = f"queue '{name}' has no ready messages; see `{show}`"
    print_result(
        page.messages,
        as_json,
        lambda: format_item_table(page.messages, PEEKED, PEEKED_KEPT) if page.messages else nothing,
    )


@queue.command("browse", cls=RepeatableCommand)
@queue_argument
@state_option("ready")
@filter_options
@click.option("--key", metavar="KEY", help="Only messages with this fairness key.")
@click.option(
    "--limit",
    default=BROWSED,
    type=click.IntRange(1, LIMIT_MAX),
    show_default=True,
    help="Maximum number of messages to show.",
)
@click.option(
    "--after", metavar="CURSOR", help="Continue from the cursor printed after the previous page."
)
@url_option
@json_option
def browse(
    name: str,
    state: str,
    task: str | None,
    older_than: str | None,
    ids: tuple[str, ...],
    key: str | None,
    limit: int,
    after: str | None,
    url: str,
    as_json: bool,
) -> None:
    """Page through the messages in a queue, without consuming them."""
    chosen = selection(name, state, task, older_than, ids)
    place = _parse_cursor(after)
    messages: list[MessageView] = []
    looked = 0
    with connected(url) as client:
        for each in chosen:
            for _ in range(PAGES_MAX):
                page = client.browse(
                    name,
                    state,
                    place,
                    limit - len(messages),
                    task=each.task,
                    task_id=each.task_id,
                    key=key,
                    older_than=each.older_than,
                    ids=each.ids,
                )
                messages += (filter_by_state(page, state) if each.ids_in_state else page).messages
                looked, place = looked + page.looked, page.next
                if place is None or len(messages) >= limit:
                    break
            if len(messages) >= limit:
                break
        if not messages and place is None:
            suggest_task_names(client, chosen)
    if messages or as_json:
        whole = PageView(messages=messages, next=place, looked=looked)
        print_result(whole, as_json, lambda: format_item_table(messages, MESSAGES), messages)
    elif place is None:
        show = command_line("queue show", name)
        more = "" if looked else f"; run `{show}` to count the messages in other states"
        echo(
            f"no matching messages; searched {count_text(looked, 'message')} in state "
            f"{state_label(state)}{more}"
        )
    if place is not None and not as_json:
        where = ",".join(map(str, place))
        echo(
            f"searched {count_text(looked, 'message')}; to continue, add --after {where}", err=True
        )


@queue.command("purge")
@queue_argument
@state_option("ready")
@filter_options
@click.option("--key", metavar="KEY", help="Remove all waiting messages with this fairness key.")
@confirmation_options
def purge(
    name: str, key: str | None, url: str, dry_run: bool, yes: bool, as_json: bool, **chosen: Any
) -> None:
    """Remove the ready messages from a queue.

    To remove scheduled messages or dead letters instead, use --state scheduled or --state dead.
    With --key, one tenant's ready, scheduled and set-aside messages are removed together. In-flight
    messages are never removed.
    """
    if key is not None:
        source_of = click.get_current_context().get_parameter_source
        if any(source_of(option) is ParameterSource.COMMANDLINE for option in chosen):
            raise click.UsageError(
                "--key cannot be combined with --state, --task, --older-than or --id"
            )
        run_action(PurgeKey(name=name, key=key), url, as_json, dry_run=dry_run, yes=yes)
        return
    if chosen == {"state": "ready", "task": None, "older_than": None, "ids": ()}:
        seen = _fetch_status(name, url)
        what = escape_line(_ready_text(seen))
        if dry_run:
            with connected(url) as client:
                require_role(client, Role.APP)
                if seen.ready:
                    client.remove_messages(name, [])  # rejected for the same reasons as a purge
            plain = {"matched": seen.ready, "done": 0, "skipped": {}, "dry_run": True}
            print_result(plain, as_json, f"would remove {what}; nothing was changed")
            return
        if seen.ready:
            confirm(f"Remove {what}?", yes=yes)
            yes = True
    change_messages(name, "remove", url=url, dry_run=dry_run, yes=yes, as_json=as_json, **chosen)


@queue.command("move", context_settings={"allow_extra_args": True})
@queue_argument
@target_options
@click.option("--rate", metavar="N/s", help="Maximum rate, such as 50/s.")
@state_option("ready")
@filter_options
@errbacks_option
@confirmation_options
def move(name: str, **how: Any) -> None:
    """Move ready messages to another queue or exchange, without loss or duplication."""
    extra = click.get_current_context().args
    if extra:
        to_whom = quoted(extra[0])
        raise click.UsageError(f"to move the messages to queue {to_whom}, add --to {to_whom}")
    change_messages(name, "move", **how)


@queue.command("requeue")
@queue_argument
@state_option("parked")
@filter_options
@errbacks_option
@confirmation_options
def requeue(name: str, **how: Any) -> None:
    """Make a queue's dead letters or scheduled messages ready for delivery now.

    Dead letters are selected by default. Use --state scheduled to select scheduled messages
    instead. Calls that are paused or wait for a suitable worker are skipped.
    """
    change_messages(name, "requeue", **how)


@queue.command("redrive")
@queue_argument
@click.option("--rate", metavar="N/s", help="Maximum rate, such as 50/s.")
@click.option(
    "--to",
    metavar="QUEUE",
    help="The destination queue, instead of each message's original queue.",
)
@filter_options
@errbacks_option
@confirmation_options
def redrive(name: str, **how: Any) -> None:
    """Return the dead letters in a queue to their original queues.

    This includes dead letters that are parked in the queue. Exits with 1 if one is skipped.
    """
    change_messages(name, "redrive", states=("ready", "parked"), **how)


def _fetch_queues(client: Client) -> list[QueueStatus]:
    seen = msgspec.convert(client.inspect("queues"), list[QueueStatus])
    return sorted(seen, key=lambda q: (q.vhost, q.name))


def _fetch_status(name: str, url: str) -> QueueStatus:
    with connected(url) as client:
        return queue_status(client, name)


def _ready_text(seen: QueueStatus) -> str:
    """Describe what an unfiltered purge would remove, based on the queue's message counts."""
    if seen.is_uncounted:
        return f"an unknown number of ready messages in queue '{seen.name}'"
    messages = "1 ready message" if seen.ready == 1 else f"{seen.ready:,} ready messages"
    kept = "scheduled or set aside" if seen.set_aside else "scheduled for later"
    rest = f" ({seen.scheduled:,} {kept} will be kept)" if seen.scheduled else ""
    return f"{messages} in queue '{seen.name}'{rest}"


def _hidden_text(seen: list[QueueStatus], vhost: str) -> str:
    """Describe the queues that are omitted without --all, or return "" if there are none."""
    exclusive = sum(q.exclusive for q in seen if q.vhost == vhost)
    elsewhere = [q.vhost for q in seen if q.vhost != vhost]
    parts = [f"{exclusive:,} exclusive"] if exclusive else []
    if elsewhere:
        hosts = ", ".join(f"'{printable(name)}'" for name in sorted(set(elsewhere))[:HOSTS_NAMED])
        parts.append(f"{len(elsewhere):,} in other virtual hosts ({hosts})")
    where = f"virtual host '{printable(vhost)}'"
    return f"{where}; not listed without --all: {' and '.join(parts)}" if parts else ""


def _parse_cursor(after: str | None) -> tuple[int, ...] | None:
    if after is None:
        return None
    parts = after.split(",")
    if len(parts) > 2 or not all(part.isdecimal() for part in parts):
        raise click.BadParameter(
            f"{after!r} is not a valid cursor; use the value printed after the previous page",
            param_hint="--after",
        )
    return tuple(map(int, parts))


add_actions(queue)


# --- `raftmq message`: individual messages, by number ---------------------


@click.group("message", cls=Group)
def message() -> None:
    """Show, move, requeue or delete individual messages.

    Messages are identified by the numbers that `raftmq queue browse` shows.
    """


of_queue_argument = click.argument("queue", shell_complete=queue_names)
numbers_argument = click.argument("numbers", nargs=-1, required=True, metavar="NUMBER...")


@message.command("delete")
@of_queue_argument
@numbers_argument
@confirmation_options
def delete_messages(queue: str, numbers: tuple[str, ...], **how: Any) -> None:
    """Delete ready, scheduled or dead messages. In-flight messages are skipped."""
    change_messages(queue, "remove", ids=_check_numbers(numbers), **how)


@message.command("move")
@of_queue_argument
@numbers_argument
@target_options
@errbacks_option
@confirmation_options
def move_messages(queue: str, numbers: tuple[str, ...], **how: Any) -> None:
    """Move messages to another queue or exchange. In-flight messages are skipped."""
    change_messages(queue, "move", ids=_check_numbers(numbers), **how)


@message.command("requeue")
@of_queue_argument
@numbers_argument
@errbacks_option
@confirmation_options
def requeue_messages(queue: str, numbers: tuple[str, ...], **how: Any) -> None:
    """Make dead or scheduled messages ready for delivery now."""
    change_messages(queue, "requeue", ids=_check_numbers(numbers), **how)


def _check_numbers(numbers: tuple[str, ...]) -> tuple[str, ...]:
    wrong = next((number for number in numbers if not number.isdecimal()), None)
    if wrong is not None:
        raise click.BadParameter(
            f"{wrong!r} is not a message number; for a task ID use `raftmq task show`, for a "
            "destination queue use --to",
            param_hint="NUMBER",
        )
    return numbers


add_actions(message)
