"""The `celery -A app raftmq import-schedules` command.

Like `raftmq.celery_plugin`, which registers it, this module imports `broker` only when it runs.
"""

from collections import Counter

import click
from celery.bin.base import CeleryCommand, CeleryOption
from kombu.exceptions import KombuError

lazy from broker.errors import RaftMQError
lazy from broker.text.formatting import printable
lazy from kombu_transport.django_support.celery_beat_import import Action, import_periodic_tasks
lazy from kombu_transport.runtime.client import borrow_client


@click.command("import-schedules", cls=CeleryCommand)
@click.option("--dry-run", is_flag=True, cls=CeleryOption, help="Only show what would be imported.")
@click.pass_context
def import_schedules(context: click.Context, dry_run: bool) -> None:
    """Import the periodic tasks of django-celery-beat.

    Stop its scheduler first, so that no run is sent twice. The import is idempotent and does not
    change the database. Exits with 1 if a row cannot be imported.
    """
    try:
        with borrow_client(context.obj.app) as client:
            outcomes = import_periodic_tasks(context.obj.app, client, dry_run=dry_run)
    except (RaftMQError, KombuError, OSError) as error:
        raise click.ClickException(str(error)) from error
    for name, action, reason in outcomes:
        if reason or (dry_run and action is not Action.UNCHANGED):
            click.echo(printable(f"{action.value} '{name}'" + (f": {reason}" if reason else "")))
    counts = Counter(each.action for each in outcomes)
    summary = ", ".join(f"{counts[each]:,} {each.value}" for each in Action if counts[each])
    click.echo(summary or "there are no periodic tasks in the database")
    if dry_run:
        click.echo("this was a dry run; nothing was changed")
    if counts[Action.REJECTED]:
        context.exit(1)
