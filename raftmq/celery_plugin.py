"""`celery -A app raftmq ...`, which runs the `raftmq` commands on the application's cluster.

`import-schedules` is defined in `kombu_transport.django_support`, and `check` in
`kombu_transport.check`. Celery loads this module whenever its command line starts, for any broker,
and reports an error in it as a broken command. The commands therefore import `broker` only when
they run.
"""

import os
import sys
from typing import Any
lazy from difflib import get_close_matches

import click
from celery.bin.base import handle_preload_options

import kombu_transport.plugin  # noqa: F401
from kombu_transport.check.command import check
from kombu_transport.django_support.import_schedules_command import import_schedules
from kombu_transport.lazy_names import hide_lazy_imports
from kombu_transport.name_collision import collision_message
lazy from broker.cli import main
lazy from broker.cli.application import ApplicationSettings
lazy from broker.cli.environment import FILE_NAME
lazy from broker.client.session.url import render
lazy from broker.errors import ConfigError
lazy from kombu_transport.config.options import parse
lazy from kombu_transport.runtime.client import address_of_app

hide_lazy_imports(__name__)


class _Group(click.Group):
    """Passes a command line unchanged to `raftmq`, unless it names a command of this group."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        # For a typing error, click suggests the command.
        if get_close_matches(args[0], self.commands, cutoff=0.8) or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        return args[0], _forward, ["--", *args]


@click.group(
    name="raftmq",
    cls=_Group,
    commands=[check, import_schedules],
    context_settings={"ignore_unknown_options": True},
)
@click.pass_context
@handle_preload_options  # type: ignore[untyped-decorator]
def raftmq(ctx: click.Context, **kwargs: Any) -> None:
    """Run a RaftMQ command on the application's cluster.

    Besides the commands below, every command of `raftmq --help` that connects to a cluster is
    available, with the application's URL, login and TLS settings:

    \b
      celery -A shop raftmq status
      celery -A shop raftmq worker list
      celery -A shop raftmq queue list
      celery -A shop raftmq queue browse QUEUE
      celery -A shop raftmq task list --state scheduled
    """
    message = collision_message()
    if message is not None:
        raise click.ClickException(message)


@click.command()
@click.argument("words", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def _forward(ctx: click.Context, words: tuple[str, ...]) -> None:
    try:
        settings = _settings_of(ctx.obj.app, words)
    except ConfigError as error:
        click.echo(f"raftmq: {error}", err=True)
        ctx.exit(2)
    # The application does not read its login from `.env`, so the command must not either.
    os.environ.setdefault(FILE_NAME, "")
    main(words, settings)


def _settings_of(app: Any, words: tuple[str, ...]) -> ApplicationSettings:
    url, chosen = render(address_of_app(app)), parse(app.conf.broker_transport_options)
    client_options = chosen.client_arguments(app.conf.broker_connection_timeout)
    client_options["name"] = chosen.connection_name or "raftmq"
    is_typed = tuple(sys.argv[-len(words) :]) == words  # not with `app.start(argv)`
    before = sys.argv[1 : -len(words)] if is_typed else ["raftmq"]
    return ApplicationSettings(url, client_options, ["celery", *before])
