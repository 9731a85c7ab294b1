"""Options for selecting messages, and logic shared by the commands that change messages."""

from collections.abc import Callable
from typing import Any, Final

import click
from click.core import ParameterSource
from msgspec.structs import replace

from broker.actions.action import Report
from broker.actions.messages_as_text import not_found_text
from broker.actions.task_ids import trim, without_blanks
from broker.actions.tasks.pauses import set_aside_hint
from broker.actions.tasks.retry_as_text import ERRBACKS_HINT, effect_lines
from broker.cli.action_commands import print_report
from broker.cli.confirmation import confirm
from broker.cli.connection import connected, options, per_second, seconds
from broker.cli.progress import ProgressLine
from broker.cli.terminal import echo
from broker.escaping import escape_line
from broker.tasks.repair.effect_views import SKIP_ERRBACKS
from broker.text.formatting import count_text, printable
from broker.wire.queues import LIMIT_MAX, LOST_TASKS, STATES
lazy from broker.client import Client
lazy from broker.client.queues.removals import RemovalCheck, unfinalized_lines
lazy from broker.client.session.checks import check_name
lazy from broker.tasks import selection as sel
lazy from broker.tasks.repair.redrive_effects import ObservedAction, observe_change
lazy from broker.tasks.selection import Action, ActionResult, Selection, Target
lazy from broker.wire.queues import MessageView

COUNT_MAX = 10_000
"""Maximum number of messages to count for a confirmation prompt, which then shows "at least"."""
NAMES_SHOWN_MAX = 5
"""Maximum number of task names in a hint."""
STATE_ALIASES: Final = {
    "in-flight": "checked_out",
    "in_flight": "checked_out",
    "checked-out": "checked_out",
    "dead": "parked",
}
"""Other spellings that --state accepts, mapped to the state's name in the protocol."""

filter_options = options(
    click.option(
        "--task",
        metavar="NAME",
        help="Only messages of the Celery task with this full name, for example shop.tasks.pay.",
    ),
    click.option(
        "--older-than",
        metavar="TIME",
        help="Only messages older than this, for example 90s, 15m, 2h or 1d.",
    ),
    click.option(
        "--id",
        "ids",
        multiple=True,
        callback=lambda context, option, ids: tuple(map(trim, without_blanks(ids))),
        metavar="ID",
        help="Only the message with this number or task ID. Can be repeated.",
    ),
)

errbacks_option = click.option(
    "--skip-errbacks/--no-skip-errbacks", default=True, show_default=True, help=SKIP_ERRBACKS
)


class _State(click.Choice[str]):
    """A message state, given by its protocol name or by one of `STATE_ALIASES`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(STATE_ALIASES.get(value, value), param, ctx)


def state_option(default: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return the --state option with the given default."""
    return click.option(
        "--state",
        type=_State(STATES),
        default=default,
        metavar="STATE",
        show_default=True,
        help="Message state: ready, scheduled, in-flight or dead (also called parked).",
    )


def selection(
    queue: str, state: str, task: str | None, older_than: str | None, ids: tuple[str, ...]
) -> list[Selection]:
    """Convert filter options into selections. Each task ID requires a separate selection."""
    age = seconds(older_than)
    numbers = tuple(int(id) for id in ids if id.isdecimal())
    tasks = [id for id in ids if not id.isdecimal()]
    chosen = [Selection(queue, state, task, id, age) for id in tasks]
    if numbers:
        # Message numbers match in any state, unless the user has specified one.
        source = click.get_current_context().get_parameter_source("state")
        has_state = source is ParameterSource.COMMANDLINE
        chosen.append(Selection(queue, state, task, None, age, numbers, ids_in_state=has_state))
    return chosen or [Selection(queue, state, task, None, age)]


def change_messages(
    queue: str,
    verb: str,
    *,
    to: str | None = None,
    exchange: str | None = None,
    routing_key: str | None = None,
    states: tuple[str, ...] = (),
    state: str = "ready",
    task: str | None = None,
    older_than: str | None = None,
    ids: tuple[str, ...] = (),
    rate: str | None = None,
    skip_errbacks: bool = True,
    url: str,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Count the selected messages, ask for confirmation, change them, and print the result.

    Args:
        verb: The name of the change, such as "move".
        states: Several states to select instead of the single `state`.
    """
    ids = tuple(dict.fromkeys(str(int(id)) if id.isdecimal() else id for id in ids))
    chosen = selection(queue, states[0] if states else state, task, older_than, ids)
    for other in states[1:]:  # a message number matches in any state
        chosen += [each for each in selection(queue, other, task, older_than, ids) if not each.ids]
    pace, target = per_second(rate), _target(verb, to, exchange, routing_key)
    with connected(url) as client:
        check_name("--to", to or "")

        def observed(*, dry_run: bool) -> ObservedAction:
            return observe_change(
                client, queue, verb, target, dry_run=dry_run, skip_errbacks=skip_errbacks
            )

        def finish(
            outcome: ActionResult, action: ObservedAction, found: set[str], unfinalized: int = 0
        ) -> None:
            if not outcome.matched:
                suggest_task_names(client, chosen)
            missing = [id for id in ids if id not in found]
            report = _report(outcome, action, verb, missing, dry_run=dry_run)
            if unfinalized:
                text = (*report.lines, *unfinalized_lines(unfinalized))
                report = Report(text, {**report.shown, "unfinalized": unfinalized}, True)
            print_report(report, as_json)

        if dry_run or not yes:
            preview = observed(dry_run=True)
            limit = None if dry_run else COUNT_MAX
            counted, found = _apply_to_all(client, chosen, preview, ids, limit=limit)
            count = counted.matched - sum(counted.skipped.values())
            is_cut = counted.matched >= COUNT_MAX
            if dry_run or not (count or is_cut):
                finish(counted, preview, found)
                return
            least = "at least " if is_cut else ""
            what = f"{least}{count_text(count, 'message')} in queue '{escape_line(queue)}'"
            for line in _details(counted, preview):
                echo(line, err=True)
            confirm(f"{verb.capitalize()} {what}?", yes=False)
            if queue == LOST_TASKS and not is_cut:  # spare the tasks that were lost meanwhile
                chosen = [each._replace(through=preview.through) for each in chosen]
        action = observed(dry_run=False)
        check = RemovalCheck(client) if verb == "remove" else None
        outcome, found = _apply_to_all(client, chosen, action, ids, rate=pace)
        finish(outcome, action, found, check.unfinalized([queue]) if check and outcome.done else 0)


def suggest_task_names(client: Client, chosen: list[Selection]) -> None:
    """Explain why --task matched nothing: its calls are set aside, or it is only part of a name."""
    word = (chosen[0].task or "").lower()
    if not word:
        return
    if hint := set_aside_hint(client, [chosen[0].task or ""], chosen[0].queue):
        echo(hint, err=True)
    names: dict[str, None] = {}
    for state in dict.fromkeys(each.state for each in chosen):
        page = client.browse(chosen[0].queue, state, limit=LIMIT_MAX, preview=0)
        names |= dict.fromkeys(each.task for each in page.messages if word in each.task.lower())
    if names:
        some = ", ".join(map(printable, sorted(names)[:NAMES_SHOWN_MAX]))
        echo(f"--task requires the full name; the queue contains {some}", err=True)


def _target(
    verb: str, to: str | None, exchange: str | None, routing_key: str | None
) -> Target | None:
    """Return the destination given by the options, or None if the operation does not need one."""
    if verb != "move":
        return None if to is None else ("", to)
    if (to is None) == (exchange is None):
        raise click.UsageError("specify a destination with either --to QUEUE or --exchange NAME")
    if to is not None and routing_key is not None:
        raise click.UsageError(
            "--routing-key can only be used with --exchange; --to sends directly to a queue"
        )
    return ("", to) if to is not None else (exchange or "", routing_key)


def _apply_to_all(
    client: Client,
    chosen: list[Selection],
    action: Action,
    ids: tuple[str, ...],
    *,
    rate: float | None = None,
    limit: int | None = None,
) -> tuple[ActionResult, set[str]]:
    """Apply an action to each selection. Return the total, and those of `ids` that matched."""
    total, done, found, named = sel.ActionResult(), 0, set[str](), set(ids)

    with ProgressLine() as say:

        def counted(messages: list[MessageView]) -> ActionResult:
            nonlocal done
            result = action(messages)
            done += result.matched
            found.update(named & {id for each in messages for id in (str(each.id), each.task_id)})
            say(f"{count_text(done, 'message')} so far")
            return result

        for each in chosen:
            most = sel.count_in_state(client, each)
            total.add(sel.apply_action(client, each, counted, rate=rate, limit=limit, most=most))
    return total, found


_PAST_TENSE: Final = {
    "move": "moved",
    "redrive": "returned",
    "remove": "removed",
    "requeue": "requeued",
}


def _report(
    outcome: ActionResult, action: ObservedAction, verb: str, missing: list[str], *, dry_run: bool
) -> Report:
    """Describe a change. `missing` has the given IDs that matched no message."""
    if dry_run:
        count = outcome.matched - sum(outcome.skipped.values())
        summary = f"would {verb} {count_text(count, 'message')}; nothing was changed"
    elif not outcome.matched:
        summary = f"nothing to {verb}: no messages match"
    else:
        summary = f"{_PAST_TENSE[verb]} {count_text(outcome.done, 'message')}"
    lines = [summary, *_details(outcome, action)]
    if missing and outcome.matched:
        lines.append(not_found_text(missing))
    shown = {
        "matched": outcome.matched,
        "done": outcome.done,
        "skipped": outcome.skipped,
        "dry_run": dry_run,
    }
    optional = {
        "effects": action.effects(),
        "skipped_effects": action.skipped_effects(),
        "not_found": missing,
    }
    shown |= {name: value for name, value in optional.items() if value}
    is_incomplete = outcome.is_incomplete or bool(missing)
    return Report(lines, shown, is_incomplete and not dry_run)


def _details(outcome: ActionResult, action: ObservedAction) -> list[str]:
    """Describe the skipped messages, and the effects of sending the others."""
    lines = [
        f"skipped {count_text(count, 'message')}, because {why}"
        for why, count in outcome.skipped.items()
    ]
    if skipped := action.skipped_effects():
        lines += [*effect_lines(replace(skipped, next_steps={}, warnings=[])), ERRBACKS_HINT]
    if effects := action.effects():
        lines += effect_lines(effects)
    return lines + action.cautions()
