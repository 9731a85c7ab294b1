"""The `celery -A app raftmq check` command.

Like `kombu_transport.plugin`, which registers it, this module imports `broker` only when it runs.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from contextlib import redirect_stdout
from textwrap import fill, indent
from typing import Any

import click
from celery.bin.base import CeleryCommand, CeleryOption, handle_preload_options


@click.command(cls=CeleryCommand)
@click.option("--json", "as_json", is_flag=True, cls=CeleryOption, help="Output JSON.")
@click.pass_context
@handle_preload_options  # type: ignore[untyped-decorator]
def check(context: click.Context, as_json: bool, **_: Any) -> None:
    """List the settings and task options that behave differently on RaftMQ.

    Run it before you migrate, while the URLs still point to Redis or RabbitMQ. It connects to no
    broker. Exits with 1 if there is an error or a warning, and with 0 if there are only notes.
    """
    from kombu_transport.check.application import check_app
    from kombu_transport.config.findings import merge_findings
    from kombu_transport.config.rules import Level

    app = context.obj.app
    if not (context.find_root().params.get("app") or app.main != "default" or app.conf.broker_url):
        raise click.UsageError("name the application to check: celery -A APP raftmq check")
    with redirect_stdout(sys.stderr):  # a module that prints must not corrupt the JSON
        app.loader.import_default_modules()
        findings = merge_findings(check_app(app))
    counts = Counter(each.level for each in findings)
    if as_json:
        rows = [
            {**each._asdict(), "level": each.level.name.lower(), "rule": each.rule.name.lower()}
            for each in findings
        ]
        click.echo(json.dumps(rows, indent=2))
    else:
        for each in findings:
            advice = fill(each.advice, 76, break_long_words=False, break_on_hyphens=False)
            click.echo(f"{each.level.name}: {each.summarize_subjects()}")
            click.echo(indent(advice, "    ") + "\n")
        click.echo(", ".join(f"{level.name.lower()}s: {counts[level]}" for level in Level))
        click.echo("Not checked: options in calls, router functions and command-line flags.")
    if counts[Level.ERROR] or counts[Level.WARNING]:
        context.exit(1)
