"""The `raftmq webhook` commands, which manage the webhook and the heartbeat URL."""

import sys
from pathlib import Path

import click

from broker.actions.webhooks import HEARTBEAT_HELP, SetWebhook
from broker.cli.action_commands import add_actions, run_action
from broker.cli.confirmation import prompt
from broker.cli.connection import json_option, options, url_option
from broker.cli.output import Group
from broker.errors import ConfigError
from broker.system.text_files import decode_text, read_limited


@click.group("webhook", cls=Group)
def webhook() -> None:
    """Send health warnings and heartbeats to other services."""


@webhook.command("set", help=SetWebhook.help())
@click.argument("source", metavar="[FILE|URL]", default="-")
@click.option("--heartbeat", is_flag=True, help=HEARTBEAT_HELP)
@options(url_option, json_option)
def set_webhook(source: str, heartbeat: bool, url: str, as_json: bool) -> None:
    action = SetWebhook(url=_read_url(source), heartbeat=heartbeat)
    if action.url.rstrip("/") == url.rstrip("/"):
        # Otherwise the receiver would be contacted as if it were a node, with the admin's login.
        raise ConfigError("--url selects the cluster; give the receiver's URL without that option")
    run_action(action, url, as_json, dry_run=False, yes=False)


def _read_url(source: str) -> str:
    if "://" in source:
        return source
    if source == "-" and sys.stdin.isatty():
        return prompt("URL", hide_input=True)
    try:
        data = read_limited(None if source == "-" else Path(source))
    except OSError as error:
        # The argument is not quoted, because it may be a URL without its scheme.
        text = f"the argument is neither an https:// URL nor a readable file ({error.strerror})"
        raise ConfigError(text) from None
    return decode_text(Path("standard input" if source == "-" else source), data)


add_actions(webhook)
