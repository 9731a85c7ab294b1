"""The `celery -A app raftmq check` command.

Like `raftmq.celery_plugin`, which registers it, this module imports `broker` only when it runs.
"""

import json
import sys
from collections import Counter
from contextlib import redirect_stdout
from textwrap import fill, indent
from typing import Any, Final

import click
from celery.bin.base import CeleryCommand, CeleryOption, handle_preload_options

lazy from kombu_transport.check.application import check_app
lazy from kombu_transport.check.promises import Promise, check_promises
lazy from kombu_transport.config.findings import merge_findings
lazy from kombu_transport.config.rules import Level, Rule

CHANGES_SHOWN_MAX: Final = 20


@click.command(cls=CeleryCommand)
@click.option("--json", "as_json", is_flag=True, cls=CeleryOption, help="Output JSON.")
@click.pass_context
@handle_preload_options  # type: ignore[untyped-decorator]
def check(context: click.Context, as_json: bool, **_: Any) -> None:
    """List the settings and task options that behave differently on RaftMQ.

    Run it before you migrate, while the URLs still point to Redis or RabbitMQ. It connects to no
    broker. Exits with 1 if there is an error or a warning, and with 0 if there are only notes.

    It also lists which of RaftMQ's promises apply to the application, and the settings that the
    others need. They do not affect the exit code.
    """
    app = context.obj.app
    if not (context.find_root().params.get("app") or app.main != "default" or app.conf.broker_url):
        raise click.UsageError("name the application to check: celery -A APP raftmq check")
    with redirect_stdout(sys.stderr):  # a module that prints must not corrupt the JSON
        app.loader.import_default_modules()
        findings = merge_findings(check_app(app))
        is_invalid = any(each.rule is Rule.INVALID for each in findings)
        promises = [] if is_invalid else check_promises(app)
    counts = Counter(each.level for each in findings)
    if as_json:
        rows = [
            {**each._asdict(), "level": each.level.name.lower(), "rule": each.rule.name.lower()}
            for each in findings
        ]
        rows += [
            {
                "level": "note",
                "rule": f"promise_{each.name}",
                "advice": f"This promise needs the listed settings: {each.text}",
                "subjects": each.changes,
            }
            for each in promises
            if each.changes
        ]
        click.echo(json.dumps(rows, indent=2))
    else:
        for each in findings:
            advice = fill(each.advice, 76, break_long_words=False, break_on_hyphens=False)
            click.echo(f"{each.level.name}: {each.summarize_subjects()}")
            click.echo(indent(advice, "    ") + "\n")
        _print_promises(promises)
        click.echo(", ".join(f"{level.name.lower()}s: {counts[level]}" for level in Level))
        click.echo("Not checked: options in calls, router functions and command-line flags.")
    if counts[Level.ERROR] or counts[Level.WARNING]:
        context.exit(1)


def _print_promises(promises: list[Promise]) -> None:
    if not promises:
        click.echo("Promises are not checked while a setting is invalid.\n")
        return
    click.echo("Promises, with three or more nodes:")
    for _, text, changes in promises:
        click.echo(f"  NO   {text} This needs:" if changes else f"  yes  {text}")
        for line in changes[:CHANGES_SHOWN_MAX]:
            click.echo(f"         {line}")
        if more := changes[CHANGES_SHOWN_MAX:]:
            click.echo(f"         # and {len(more):,} more, which --json lists")
    click.echo()
