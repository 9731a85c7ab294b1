"""The `raftmq publish` and `raftmq get` commands, which send and consume raw messages."""

import sys
from base64 import b64encode
from typing import Any

import click
from msgspec.structs import astuple

from broker.cli.commands.completion import queue_names
from broker.cli.connection import connected, json_option, options, print_result, seconds, url_option
from broker.cli.terminal import echo_body, echo_json
from broker.escaping import escape_line
from broker.protocol import content_of
from broker.system.text_files import read_limited
from broker.wire.settings import PRIORITY_MAX
lazy from broker.client import Content, Delivery


@click.command("publish")
@click.argument("key", shell_complete=queue_names)
@click.argument("body")
@click.option("--exchange", default="", metavar="NAME", help="Publish to this exchange.")
@click.option(
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    help="A message header. Can be repeated.",
)
@click.option(
    "--content-type", default="text/plain", show_default=True, help="MIME type of the body."
)
@click.option(
    "--priority",
    default=0,
    type=click.IntRange(0, PRIORITY_MAX),
    help="Message priority; 9 is the highest.",
)
@click.option("--ttl", metavar="TIME", help="Time to live, such as 90s, 15m, 2h or 1d.")
@options(url_option, json_option)
def publish(
    key: str,
    body: str,
    exchange: str,
    headers: tuple[str, ...],
    content_type: str,
    priority: int,
    ttl: str | None,
    url: str,
    as_json: bool,
) -> None:
    """Publish a message to a queue or exchange.

    KEY is the name of the queue or, with --exchange, the routing key. BODY is the message body, or
    - to read it from standard input. Exits with 1 if the message cannot be routed to a queue. To
    send a Celery task, use `raftmq task send`.

    \b
      raftmq publish letters 'hello'
      raftmq publish orders.new - --exchange events --content-type application/json < new.json
    """
    wrong = [word for word in headers if not word.partition("=")[0] or "=" not in word]
    if wrong:
        raise click.BadParameter(f"{wrong[0]!r} is not name=value", param_hint="--header")
    table = dict(word.split("=", 1) for word in headers)
    lasts = seconds(ttl, "--ttl")
    how = None if lasts is None else {"ttl_ms": round(lasts * 1000)}
    properties = {"content_type": content_type, "delivery_mode": 2, "priority": priority}
    with connected(url) as client:
        data = body.encode("utf-8", "surrogateescape")
        if body == "-":
            assert client.body_bytes_max is not None
            data = read_limited(None, client.body_bytes_max)
        client.publish(
            Content(properties, table, data),
            exchange,
            key,
            mandatory=True,
            priority=priority,
            options=how,
        )
    where = f"exchange '{exchange}' with routing key '{key}'" if exchange else f"queue '{key}'"
    answer = {"exchange": exchange, "routing_key": key, "bytes": len(data)}
    print_result(answer, as_json, f"published {len(data):,} bytes to {escape_line(where)}")


@click.command("get")
@click.argument("queue", shell_complete=queue_names)
@click.option(
    "-n",
    "--count",
    default=1,
    type=click.IntRange(1),
    help="Maximum number of messages to consume.",
)
@options(url_option, json_option)
def get(queue: str, count: int, url: str, as_json: bool) -> None:
    """Consume messages from a queue and print their bodies.

    Each message is removed once it has been printed, so a task consumed this way never runs. To
    view messages without removing them, use `raftmq queue peek`. Exits with 1 if no message is
    available.
    """
    taken = 0
    with connected(url) as client:
        channel = client.channel()
        while taken < count and (delivery := channel.get(queue)) is not None:
            taken += 1
            if as_json:
                echo_json(delivery_as_json(delivery))
            else:
                echo_body(content_of(delivery.payload).body)
            sys.stdout.flush()  # raises on a closed pipe, so that the message stays queued
            delivery.ack()
        channel.close()
    if not taken:
        raise click.ClickException(
            f"queue '{queue}' has no message to deliver; run `raftmq queue show` to see why"
        )


def delivery_as_json(delivery: Delivery) -> dict[str, Any]:
    """Convert a delivery to JSON data, with `body` for text and `base64` for binary content."""
    properties, headers, data = astuple(content_of(delivery.payload))
    try:
        body = {"body": data.decode()}
    except UnicodeDecodeError:
        body = {"base64": b64encode(data).decode()}
    return {
        "id": delivery.message.id,
        "exchange": delivery.exchange,
        "routing_key": delivery.routing_key,
        "priority": delivery.priority,
        "deliveries": delivery.count,
        "headers": headers,
        "properties": properties,
        **body,
    }
