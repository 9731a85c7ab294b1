"""Opens client sessions for commands, and turns errors into one-line messages with advice."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from broker.actions.shell_words import command_line
from broker.cli import application
from broker.cli.addresses import client_url, http_ports, with_nodes
from broker.cli.confirmation import confirm as confirm
from broker.cli.confirmation import dry_run_option as dry_run_option
from broker.cli.confirmation import yes_option as yes_option
from broker.cli.contexts import address_option
from broker.cli.output import json_option as json_option
from broker.cli.output import kept_clients
from broker.cli.output import print_result as print_result
from broker.cli.progress import ProgressLine
from broker.errors import (
    AccessRefused,
    ConfigError,
    ConnectFailed,
    DeadlineExceeded,
    NoRoute,
    NotFound,
    RaftMQError,
    Unavailable,
)
lazy from broker.client import Client
lazy from broker.client.session.durations import parse_duration
lazy from broker.wire.rate_spellings import parse_rate

AGE_S_MAX = 1e12
DEFAULT_URL = "raftmq://127.0.0.1:7650//"

ADDRESS_HELP = (
    "Any address of the cluster: raftmq:// or http://; with TLS raftmqs:// or https://. The path "
    "of a raftmq:// URL sets the virtual host."
)

url_option = address_option(DEFAULT_URL, ("RAFTMQ_URL", "RAFTMQ_HTTP_URL"), ADDRESS_HELP)


class NoResponse(click.ClickException):
    """No node responded. A request that was already sent may or may not have taken effect."""

    exit_code = 2


@contextmanager
def connected(url: str) -> Iterator[Client]:
    """Connect to the cluster at `url` for the duration of the `with` block.

    With --watch, the client stays open and is reused for the next refresh.
    """
    kept = kept_clients()
    client = kept.pop(url, None) if kept is not None else None
    try:
        if client is None:
            with ProgressLine() as say:
                say("connecting to the cluster")
                client = _open_client(client_url(url))
        yield client
        if kept is not None:
            kept[url] = client
    except ConfigError:
        raise
    except RaftMQError as error:
        kind = NoResponse if isinstance(error, Unavailable) else click.ClickException
        raise kind(f"{error}{_advice(error)}") from error
    finally:
        if client is not None and (kept is None or url not in kept):
            client.close()


def _open_client(url: str) -> Client:
    """Return a connected client, discovering the client port if the URL has the HTTP port."""
    settings = application.current.client_options if application.current else {"name": "raftmq"}
    client = Client(url, **settings)
    try:
        return client.open()
    except ConnectFailed:
        client.close()
        at_http = http_ports(client.address.nodes)
        if not at_http:
            raise
    nodes = client_url(f"http://{at_http[0]}").partition("://")[2].partition("/")[0]
    return Client(with_nodes(url, nodes), **settings).open()


def _advice(error: RaftMQError) -> str:
    match error:
        case NotFound():
            return _listing_hint(str(error))
        case NoRoute():
            return f" with `{command_line('queue create')}` and `{command_line('queue bind')}`"
        case ConnectFailed(_stage="session"):
            return f"; run `{command_line('doctor')}` to find the cause"
        case ConnectFailed(_stage="dial") if application.current:
            return "; check that a node is running there"
        case ConnectFailed(_stage="dial"):
            return (
                "; check that a node is running there, or set another address with --url or "
                "RAFTMQ_URL"
            )
        case DeadlineExceeded():
            return f"; run `{command_line('status')}` to check whether the shard has a leader"
        case AccessRefused() if "may not use virtual host" in str(error):
            return "; or specify another virtual host in the path of the URL"
        case _:
            return ""


def _listing_hint(text: str) -> str:
    """Suggest a command that lists objects of the kind mentioned in an error message.

    The code is the same for every kind: see "Fixed phrases" in docs/internals/protocol.md.
    """
    if "to no queue" in text:
        return f"; run `{command_line('exchange bindings')}` to list the bindings"
    found = re.search(r"\b(queue|exchange|policy) '", text)
    if found is None:
        return ""
    plural = {"queue": "queues", "exchange": "exchanges", "policy": "policies"}[found[1]]
    return f"; run `{command_line(f'{found[1]} list')}` to list the {plural}"


def seconds(text: str | None, option: str = "--older-than") -> float | None:
    """Parse a duration such as 90, 90s, 15m, 1h30m or 1d into seconds."""
    if text is None:
        return None
    try:
        value = parse_duration(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is {error}", param_hint=option) from error
    if value >= AGE_S_MAX:
        raise click.BadParameter(f"{text!r} is too long", param_hint=option)
    return value


def per_second(text: str | None) -> float | None:
    """Parse a rate such as 50, 0.5/s or 600/min into events per second."""
    if text is None:
        return None
    try:
        value = float(text.removesuffix("/s"))
    except ValueError:
        rate = parse_rate(text)
        value = 0.0 if rate is None else float(1000 * rate[0] / rate[1])
    if not 0 < value < 1e6:
        raise click.BadParameter(
            f"{text!r} is not a valid rate; use 50/s for 50 messages per second",
            param_hint="--rate",
        )
    return value


def options(
    *parts: Callable[[Callable[..., None]], Callable[..., None]],
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Combine several options into one decorator, preserving their order in the help."""

    def add(command: Callable[..., None]) -> Callable[..., None]:
        for part in reversed(parts):
            command = part(command)
        return command

    return add
