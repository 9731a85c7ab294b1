"""`raftmq task ...`: finds, shows, sends and repeats Celery's tasks. The rest are actions."""

from __future__ import annotations

from itertools import chain, repeat
from typing import TYPE_CHECKING, Final, TypeVar

import click
import msgspec

from broker.actions.messages_as_text import note_of
from broker.actions.shell_words import command_line, quoted
from broker.actions.tasks.retry_many import RunAgain
from broker.actions.tasks.show_timeline import TellStory
from broker.cli.action_commands import add_actions, parameters, progress_of_actions, run_action
from broker.cli.commands.task_as_text import loss_text, task_text
from broker.cli.confirmation import dry_run_option, yes_option
from broker.cli.connection import connected, json_option, options, seconds, tell, url_option
from broker.cli.json_input import decode_json
from broker.cli.output import Group, RepeatableCommand
from broker.cli.terminal import echo
from broker.errors import AccessRefused, ConfigError, NotFound, Refused
from broker.tables import table
from broker.wire.queues import STATE_TEXTS
from broker.wire.status import moment_text, printable
from broker.wire.task_ends import RESULT_KEY

if TYPE_CHECKING:
    from broker.actions.tasks.new_task import NewTask
    from broker.client import Client, MessageView
    from broker.client.queues.messages import Found


_T = TypeVar("_T")
NOTES_MAX: Final = 20
"""Most messages whose holders are shown, because each needs a request."""
SEARCHED_MAX: Final = 100
"""Most tasks that `find` looks up in the history, because each needs a search."""


@click.group("task", cls=Group)
def task() -> None:
    """Search the history of tasks; show, send, revoke and repeat tasks."""


ids_argument = click.argument("ids", nargs=-1, required=True, metavar="TASK_ID...")


@task.command("find", cls=RepeatableCommand)
@ids_argument
@url_option
@json_option
def find(ids: tuple[str, ...], url: str, as_json: bool) -> None:
    """Find the messages of tasks: their queue and state.

    Exit code 1 if one has no message: it has ended, was revoked, or was never sent here. `raftmq
    task show` has the result.
    """
    with connected(url) as client, progress_of_actions():
        found = client.find_tasks(ids)
        missing = [id for id, places in found.items() if not places]
        ended = _ended(client, missing)
        seen = [(id, place) for id, places in found.items() for place in places]
        notes = [] if as_json else _notes(client, [place for _, place in seen[:NOTES_MAX]])
    if seen or as_json:
        plain = {id: [place._asdict() for place in places] for id, places in found.items()}
        heads = ("TASK ID", "QUEUE", "MESSAGE", "STATE", "NOTE")
        cells = [
            (id, place.queue, place.id, STATE_TEXTS.get(place.state, place.state), note)
            for (id, place), note in zip(seen, chain(notes, repeat("")), strict=False)
        ]
        lines = [{"task_id": id, **place._asdict()} for id, place in seen]
        tell(plain, as_json, lambda: table(heads, cells), lines)
    for id, (status, how) in ended.items():
        # On standard error also with --json: there, a task without messages has always been [].
        more = ""
        if status in ("FAILURE", "REJECTED", "LOST"):
            rerun, details = command_line("task again", id), command_line("task show", id)
            more = f"; `{rerun}` runs it again, `{details}` says why"
        echo(f"in no queue any more: {id}, {how}{more}", err=True)
    unknown = [id for id in missing if id not in ended]
    if unknown and not as_json:
        echo(f"not found in any queue: {', '.join(unknown)}", err=True)
    if missing:
        raise SystemExit(1)


def _notes(client: Client, places: list[Found]) -> list[str]:
    """Return who holds each message, or until when it waits; [] if the user may not see it."""
    try:
        views = [client.message(place.queue, place.id, preview=0) for place in places]
    except AccessRefused:
        return []
    return ["" if view is None else _note(client, view) for view in views]


def _note(client: Client, view: MessageView) -> str:
    from broker.actions.tasks.show import TaskLoss
    from broker.client.tasks.past import lost_with

    gone = lost_with(client, [(view.queue, view.id)]) if view.lost else None
    return note_of(view) if gone is None else loss_text(TaskLoss(gone.worker, gone.at_ms))


def _ended(client: Client, ids: list[str]) -> dict[str, tuple[str, str]]:
    """Return task id -> its state and a text, for tasks whose result or run the user may see.

    The state of a task that was sent again is "".
    """
    from broker.actions.tasks.show import result_of, show_task

    try:
        values = client.results.get_many(f"{RESULT_KEY}{id}" for id in ids)
    except AccessRefused:
        return {}
    ended = {}
    for number, (id, result) in enumerate(zip(ids, map(result_of, values), strict=True)):
        if number >= SEARCHED_MAX or (result is not None and result.status == "SUCCESS"):
            if result is not None:
                ended[id] = result.status, f"its result is {result.status}"
            continue
        view = show_task(client, id)
        if view.again_id:
            ended[id] = "", f"it failed, and was sent again as {view.again_id}"
        elif view.lost is not None:
            ended[id] = view.state, f"it was {loss_text(view.lost)}"
        elif result is not None and result.status == view.state:
            ended[id] = result.status, f"its result is {result.status}"
        elif view.runs:
            at = moment_text(view.runs[0].ended_ms)
            ended[id] = view.state, f"it ended as {view.state} at {at}"
    return ended


@task.command("show", cls=RepeatableCommand)
@click.argument("id", metavar="TASK_ID")
@options(url_option, json_option)
def show(id: str, url: str, as_json: bool) -> None:
    """Show a task: its state, its result, and the traceback if it failed.

    Exit code 1 if it has no message, run or result. Its name, arguments, runs and traceback come
    from the history. The result is there if the Celery application has the result backend of
    RaftMQ.
    """
    from broker.actions.tasks.show import show_task

    with connected(url) as client, progress_of_actions():
        seen = show_task(client, id)
        hint = _of_unknown(client, id) if seen.state == "UNKNOWN" and not as_json else ""
    tell(seen, as_json, lambda: task_text(seen))
    if hint:
        echo(hint, err=True)
    if seen.state == "UNKNOWN":
        raise SystemExit(1)


def _of_unknown(client: Client, id: str) -> str:
    """Return what an id without a message, run or result stands for, or how to search for it."""
    try:
        story = TellStory(id=id, limit=1).act(client)
    except NotFound:
        search = command_line("task history", id)
        return f"no task has this id; `{search}` searches for it as a word"
    except (Refused, ConfigError):  # the user may not see stories, or it cannot be an id
        return ""
    return f"{printable(story.sentence)}\n`{command_line('task story', id)}` says more"


@task.command("again", help=RunAgain.help())
@click.argument("id", metavar="[TASK_ID]", required=False)
@options(*parameters(RunAgain))
@click.option(
    "--force",
    is_flag=True,
    help="With a TASK_ID: also if it was sent again before, or has succeeded since.",
)
@options(dry_run_option, yes_option, url_option, json_option)
def again(
    id: str | None, force: bool, dry_run: bool, yes: bool, url: str, as_json: bool, **filters: str
) -> None:
    if id is None:
        if force:
            raise click.UsageError("--force is for one task: give its TASK_ID")
        run_action(RunAgain(**filters), url, as_json, dry_run=dry_run, yes=yes)  # type: ignore[arg-type]
        return
    from broker.actions.tasks.retry import Again, send_again

    how = Again(queue=filters.pop("queue"), force=force)
    if any(filters.values()):
        raise click.UsageError(
            f"give a TASK_ID or filters, not both: {quoted(id)} was read as a TASK_ID. Quote a "
            "value that contains spaces; --text searches for words"
        )
    if dry_run:
        raise click.UsageError(f"--dry-run is for filters: write --task-id {quoted(id)}")
    with connected(url) as client, progress_of_actions():
        new = send_again(client, id, how, "raftmq")
    tell(new._asdict(), as_json, new.task_id)
    if new.already and not as_json:
        echo(
            "this failed run was sent again before, so nothing was sent now: "
            f"`{command_line('task show', new.task_id)}` shows the new task, and --force sends "
            "another",
            err=True,
        )


@task.command("send")
@click.argument("name")
@click.option("--args", default="[]", metavar="JSON", help="The arguments, as in '[1, \"a\"]'.")
@click.option(
    "--kwargs", default="{}", metavar="JSON", help="The named arguments, as in '{\"x\": 1}'."
)
@click.option("--queue", default="celery", show_default=True, help="The queue of the workers.")
@click.option("--priority", default=0, type=click.IntRange(0, 9), help="9 runs first.")
@click.option("--countdown", metavar="TIME", help="When it runs: in 90s, 15m, 2h or 1d.")
@options(url_option, json_option)
def send(
    name: str,
    args: str,
    kwargs: str,
    queue: str,
    priority: int,
    countdown: str | None,
    url: str,
    as_json: bool,
) -> None:
    """Send a Celery task by its name, as in shop.tasks.pay, and print its id.

    The command does not know which tasks the workers have. Exit code 1 if there is no such queue.
    """
    from broker.actions.tasks.new_task import NewTask

    task = NewTask(
        task=name,
        args=_literal("--args", args, list),
        kwargs=_literal("--kwargs", kwargs, dict),
        queue=queue,
        priority=priority,
        countdown=seconds(countdown, "--countdown") or 0.0,
    )
    with connected(url) as client:
        id = _send(client, task)
    tell({"task_id": id, "queue": queue}, as_json, id)


def _send(client: Client, task: NewTask) -> str:
    """Send a task, and return its id."""
    from broker.actions.tasks.new_task import message_of

    id, content, how = message_of(task, "raftmq")
    client.publish(content, "", task.queue, mandatory=True, priority=task.priority, options=how)
    return id


def _literal(option: str, text: str, kind: type[_T]) -> _T:
    """Return the value of an option that is JSON."""
    what = "a list, as in '[1, 2]'" if kind is list else "an object, as in '{\"x\": 1}'"
    try:
        value = decode_json(text, option)
    except msgspec.DecodeError as error:
        raise click.BadParameter(f"not valid JSON: {error}", param_hint=option) from error
    if not isinstance(value, kind):
        raise click.BadParameter(f"must be {what}", param_hint=option)
    return value


add_actions(task)
