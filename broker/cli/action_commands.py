"""Generates commands from actions. An action's fields become arguments and options.

A command asks for confirmation if its action requires it and --yes was not given. It then performs
the action and prints the report as text or JSON. With --dry-run, it only prints the action's plan.
Read-only actions never prompt, and support --watch.
"""

import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from types import UnionType
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints
from urllib.parse import quote, urlencode

import click
import msgspec
from msgspec import Meta

from broker.actions.action import (
    Action,
    ActionDefinition,
    Arguments,
    ReadAction,
    Report,
    Settings,
)
from broker.actions.catalog import actions_of
from broker.actions.fields import check_lengths, split_annotation
from broker.cli.commands.completion import exchange_names, node_names, queue_names
from broker.cli.confirmation import confirm, dry_run_option, yes_option
from broker.cli.connection import connected, json_option, print_result, url_option
from broker.cli.named_values import arguments_from, settings_from
from broker.cli.output import RepeatableCommand
from broker.cli.progress import ProgressLine
from broker.cli.terminal import echo
from broker.errors import AccessRefused
from broker.escaping import escape_line
from broker.tasks.search_progress import progress_listener
lazy from broker.actions.rehearsal import require_role
lazy from broker.cli.node_requests import request_any_node
lazy from broker.client import Client

Decorator = Callable[[Callable[..., None]], Callable[..., None]]

COMPLETIONS: Final = {
    ("queue", "name"): queue_names,
    ("queue", "exchange"): exchange_names,
    ("key", "name"): queue_names,
    ("exchange", "name"): exchange_names,
    ("exchange", "source"): exchange_names,
    ("cluster", "node"): node_names,
}
"""Shell completion functions, keyed by (command group, argument name)."""


def add_actions(group: click.Group, only_http: Collection[str] = ()) -> None:
    """Add a command for each action that belongs to the group, except the verbs in `only_http`.

    If the group already has a handwritten command of the same name, that command is kept.
    """
    for action in actions_of(group.name or ""):
        verb = action.command.split()[1]
        if verb not in group.commands and verb not in only_http:
            group.add_command(_command(action, verb), verb)


def _command(action: type[Action], verb: str) -> click.Command:
    def run(
        url: str, as_json: bool, dry_run: bool = False, yes: bool = False, **given: Any
    ) -> None:
        if "arguments" in given:
            given["arguments"] = arguments_from(given["arguments"]) or {}
        if "settings" in given:
            given["settings"] = settings_from(given["settings"])
        given = field_names(action, given)
        check_lengths(action, given, field_names(action, parameter_labels()))
        wanted = action(**given)
        if isinstance(wanted, ReadAction):
            show_action(wanted, url, as_json)
        else:
            run_action(wanted, url, as_json, dry_run=dry_run, yes=yes)

    parts = parameters(action)
    if action.can_be_planned():
        parts.append(dry_run_option)
    if action.asks:
        parts.append(yes_option)
    for part in reversed([*parts, url_option, json_option]):
        run = part(run)
    kind = RepeatableCommand if issubclass(action, ReadAction) else click.Command
    return click.command(verb, cls=kind, help=action.help())(run)


def read_answer(action: ReadAction, client: Client, url: str) -> Any:
    """Run a read-only action. A node computes a summary of data that the user may not read."""
    try:
        return action.act_for_cli(client)
    except AccessRefused:
        if not action.is_summary:
            raise
    query = {"vhost": client.address.vhost} | {
        each.encode_name: value
        for each in msgspec.structs.fields(action)
        if (value := getattr(action, each.name)) != each.default
    }
    in_path = [name for name in query if f"{{{name}}}" in action.path]
    path = action.path.format_map({name: quote(query.pop(name), safe="") for name in in_path})
    view = get_type_hints(action.act)["return"]
    return msgspec.json.decode(request_any_node(url, f"{path}?{urlencode(query)}"), type=view)


def show_action(action: ReadAction, url: str, as_json: bool) -> None:
    """Run a read-only action and print its result."""
    with connected(url) as client, progress_of_actions():
        answer = read_answer(action, client, url)
        fault = f"{action.missing(client)}; {action.hint()}" if answer is None else ""
        note = "" if fault or as_json else action.note(client, answer)
        warning = "" if fault else action.warning(client, answer)
    if fault and action.ends_if_missing:
        raise click.ClickException(fault)
    if fault and not as_json:
        echo(fault, err=True)
    else:
        print_result(answer, as_json, lambda: action.text(answer), action.rows(answer))
    if warning:
        echo(f"warning: {warning}", err=True)
    if note:
        echo(note, err=True)
    if fault or action.is_unknown(answer):
        raise SystemExit(1)


@contextmanager
def progress_of_actions() -> Iterator[None]:
    """Display the progress of long-running actions in this block."""
    with ProgressLine() as line, progress_listener(line):
        yield


def run_action(action: Action, url: str, as_json: bool, *, dry_run: bool, yes: bool) -> None:
    """Plan an action, ask for confirmation, perform it, and print its report."""
    with connected(url) as client:
        with progress_of_actions():
            plan = action.plan(client)
        if plan is not None and plan.is_noop:
            text = (plan.text, *plan.notes)
            noop = Report(
                text, {**plan.shown, "dry_run": dry_run}, plan.is_incomplete and not dry_run
            )
            print_report(noop, as_json)
            return
        if plan is not None and dry_run:
            require_role(client, action.role)
            action.rehearse(client)
            text = (f"would {plan.text}; nothing was changed", *plan.notes, *plan.cautions)
            print_report(Report(text, {**plan.shown, "dry_run": True}), as_json)
            return
        if plan is not None and action.asks and not plan.is_harmless:
            question = escape_line(f"{plan.text[:1].upper()}{plan.text[1:]}?")
            for line in () if yes else plan.cautions:
                echo(escape_line(line), err=True)
            confirm(question, yes=yes, alone=not action.asks_scripts)
        with progress_of_actions():
            answer = action.act_for_cli(client)
        known = None if plan is None else plan.report
        report = known or action.report(client, answer)
    if plan is not None and (left := plan.left_undone) is not None:
        lines = [each for each in left.lines if each not in report.lines]
        report = Report((*report.lines, *lines), {**report.shown, **left.shown}, True)
    shown = report.shown if plan is None else {**plan.shown, **report.shown, "dry_run": False}
    print_report(report._replace(shown=shown), as_json)


def print_report(report: Report, as_json: bool) -> None:
    """Print the outcome of a change. If work remains, say so in JSON too, and exit with 1."""
    mark = {"incomplete": True} if report.is_incomplete else {}
    print_result({**report.shown, **mark}, as_json, "\n".join(map(escape_line, report.lines)))
    if report.is_incomplete:
        raise SystemExit(1)


def parameters(action: type[ActionDefinition]) -> list[Decorator]:
    """Return the click arguments and options for an action's fields."""
    made = (_parameter(action, field) for field in msgspec.structs.fields(action))
    return [each for each in made if each is not None]


def parameter_labels() -> dict[str, str]:
    """Return how the help of the running command shows each parameter, by its name in Python."""
    return {
        str(each.name): each.opts[0] if isinstance(each, click.Option) else str(each.name).upper()
        for each in click.get_current_context().command.params
    }


def field_names(action: type[ActionDefinition], given: dict[str, Any]) -> dict[str, Any]:
    """Map a command's parameter values to the names of the action's fields."""
    fields = msgspec.structs.fields(action)
    names = {split_annotation(each.type).in_command.name: each.name for each in fields}
    return {names.get(name, name): value for name, value in given.items()}


def _split_lines(context: click.Context, _: object, given: tuple[str, ...]) -> tuple[str, ...]:
    """`xargs` passes a whole file as one argument if only carriage returns end its lines."""
    return tuple(line for text in given for line in re.split(r"(?<=[\r\n])(?=[^\r\n])", text))


def _parameter(
    action: type[ActionDefinition], field: msgspec.structs.FieldInfo
) -> Decorator | None:
    """Return the click argument or option for a field, or None if the field is HTTP-only."""
    kind, meta, in_command = split_annotation(field.type)
    if in_command.is_only_http:
        return None
    called, metavar = in_command.name or field.name, in_command.metavar or None
    flag = f"--{field.encode_name.replace('_', '-')}"
    if field.type == Arguments:
        return click.option(
            "--argument",
            "arguments",
            multiple=True,
            metavar="NAME=VALUE",
            help="An argument, such as x-max-length=1000. Can be repeated.",
        )
    if field.type == Settings:
        return click.argument(field.name, nargs=-1, required=True, metavar="SETTING=VALUE...|JSON")
    if kind == tuple[int, ...] and in_command.is_option:
        return click.option(
            flag, field.name, callback=_numbers, metavar=metavar, help=meta.description
        )
    if get_origin(kind) is tuple:
        one, least, _ = split_annotation(get_args(kind)[0])
        word = field.name.removesuffix("s").upper()
        return click.argument(
            called,
            nargs=-1,
            type=_number(least) if one is int else None,
            callback=_split_lines if in_command.is_lines else None,
            required=field.required,
            metavar=f"{word}..." if field.required else f"[{word}]...",
        )
    if field.required and not in_command.is_option:
        names = COMPLETIONS.get((action.command.split()[0], field.name))
        if action.command.endswith((" create", " add")):
            names = None  # the name must be new, so there is nothing to complete
        number = _number(meta) if kind is int else None
        return click.argument(called, type=number, shell_complete=names, metavar=metavar)
    if field.required:
        return click.option(flag, required=True, metavar=metavar, help=meta.description)
    if kind is bool and field.default:
        both = f"{flag}/--no-{flag.removeprefix('--')}"
        return click.option(
            both, field.name, default=True, show_default=True, help=meta.description
        )
    if kind is bool:
        return click.option(flag, field.name, is_flag=True, help=meta.description)
    if get_origin(kind) is Literal:
        return click.option(
            flag,
            field.name,
            type=click.Choice(get_args(kind)),
            default=field.default,
            show_default=True,
            help=meta.description,
        )
    if isinstance(kind, UnionType):  # the action parses a string itself
        kind = str if str in get_args(kind) else get_args(kind)[0]
    return click.option(
        flag,
        field.name,
        type=_number(meta) if kind is int and meta.ge is not None else kind,
        default=field.default,
        metavar=metavar,
        show_default=kind is int,
        help=meta.description,
    )


def _numbers(context: click.Context, _: click.Parameter, text: str | None) -> tuple[int, ...]:
    """Parse an option value that consists of comma-separated integers."""
    words = (text or "").strip("[]").replace(",", " ").split()
    if not all(word.isascii() and word.isdigit() and len(word) <= 19 for word in words):
        raise click.BadParameter("expected comma-separated integers, such as 7,0,12")
    return tuple(map(int, words))


def _number(meta: Meta) -> click.IntRange:
    return click.IntRange(
        1 if meta.ge is None else int(meta.ge), None if meta.le is None else int(meta.le)
    )
