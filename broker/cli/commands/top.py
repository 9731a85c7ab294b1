"""`raftmq top`: shows the activity of a cluster live, every two seconds.

At a terminal the command runs until the key `q`, and other keys sort the queues. On Windows only
Ctrl-C works. In a pipe the command prints once.
"""

from __future__ import annotations

import os
import select
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from broker.cli.connection import NoAnswer, url_option
from broker.cli.node_requests import ask
from broker.cli.output import EVERY_S, RepeatableCommand, json_option, repeat_every, tell
from broker.tables import Columns, fields, table_of
from broker.wire.status import NodeStatus, QueueStatus, age_text, decode_status, printable

if TYPE_CHECKING:
    from broker.http.overview import OverviewView

QUEUES_LEAST: Final = 5
QUEUES_PIPED: Final = 20
FINDINGS: Final = 3
_ORDER: Final = "broker.cli.commands.top.order"

ORDERS: Final[dict[str, Callable[[QueueStatus], float]]] = {
    "busy": lambda queue: queue.publish_rate + queue.deliver_rate,
    "ready": lambda queue: queue.ready,
    "oldest": lambda queue: queue.oldest_age_s or 0.0,
}
"""The first letter of each order is also the key for it."""
HELP: Final = "q quit, sort by: b busy, r ready, o oldest"


class NodeLoad(msgspec.Struct, frozen=True, kw_only=True):
    """The work of a node."""

    node: str
    connected: bool  #: whether the node that answered is connected to it; true for itself
    leads: int  #: number of shards that it leads
    sessions: int  #: number of clients that are connected to it


class TopView(msgspec.Struct, frozen=True, kw_only=True):
    """The data that the command shows."""

    overview: OverviewView
    nodes: list[NodeLoad]  #: []: the user may not see them
    queues: list[QueueStatus]  #: in the chosen order


NODES: Final[Columns] = {
    "NODE": lambda each: each.node,
    "CONNECTED": lambda each: each.connected,
    "LEADS SHARDS": lambda each: each.leads,
    "CLIENTS": lambda each: each.sessions,
}
QUEUES: Final[Columns] = {
    "QUEUE": lambda queue: queue.name,
    "READY": lambda queue: queue.ready,
    "IN/s": lambda queue: queue.publish_rate,
    "OUT/s": lambda queue: queue.deliver_rate,
    "CHECKED OUT": lambda queue: queue.checked_out,
    "OLDEST": lambda queue: age_text(queue.oldest_age_s),
    "CONSUMERS": lambda queue: queue.consumers,
    "VHOST": lambda queue: queue.vhost,
}


class _Live(RepeatableCommand):
    """A command that repeats itself at a terminal, and reads keys there."""

    def invoke(self, ctx: click.Context) -> Any:
        ctx.meta[_ORDER] = ctx.params["order"]
        if not ctx.params["as_json"] and not ctx.params["once"] and sys.stdout.isatty():
            repeat_every(ctx, EVERY_S)
        with _keys_at_once():
            return super().invoke(ctx)

    def wait(self, ctx: click.Context, length_s: float) -> None:
        """Wait until the next output is due, or until a key is pressed."""
        if not _hears_keys():
            time.sleep(length_s)
        elif select.select([sys.stdin], [], [], length_s)[0]:
            key = os.read(sys.stdin.fileno(), 1).decode("ascii", "ignore").lower()
            if key in ("q", ""):
                raise KeyboardInterrupt
            ctx.meta[_ORDER] = next((o for o in ORDERS if o[0] == key), ctx.meta[_ORDER])


def _hears_keys() -> bool:
    """Whether the command can read keys. Windows has neither termios nor `select` for keys."""
    return sys.platform != "win32" and sys.stdin.isatty()


@contextmanager
def _keys_at_once() -> Iterator[None]:
    """Read keys without Enter, and do not show them."""
    if not (_hears_keys() and sys.stdout.isatty()):
        yield
        return
    import termios
    import tty

    before = termios.tcgetattr(sys.stdin)
    try:
        tty.setcbreak(sys.stdin)
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


@click.command("top", cls=_Live)
@click.option(
    "--sort",
    "order",
    type=click.Choice(list(ORDERS)),
    default="busy",
    show_default=True,
    help="Order of the queues. The keys b, r and o change it.",
)
@click.option("--once", is_flag=True, help="Print once, as in a pipe.")
@url_option
@json_option
def top(order: str, once: bool, url: str, as_json: bool) -> None:
    """Show the activity of the cluster live: its rates, its nodes, the busiest queues.

    The key q quits.
    """
    order = click.get_current_context().meta[_ORDER]
    seen = look(url, order)
    tell(seen, as_json, lambda: describe(seen, order, shutil.get_terminal_size().lines))


def look(url: str, order: str) -> TopView:
    """Read the data from the cluster. Raise `click.ClickException` if it refuses."""
    from broker.http.overview import OverviewView

    overview = msgspec.json.decode(ask(url, "/overview"), type=OverviewView)
    queues = msgspec.json.decode(ask(url, "/queues"), type=list[QueueStatus])
    try:
        nodes = loads(decode_status(ask(url, "/status")))
    except NoAnswer:
        raise
    except click.ClickException:  # only users who see all virtual hosts may see nodes
        nodes = []
    kept = [queue for queue in queues if not queue.exclusive]
    kept.sort(key=lambda queue: (-ORDERS[order](queue), -queue.ready, queue.vhost, queue.name))
    return TopView(overview=overview, nodes=nodes, queues=kept)


def loads(status: NodeStatus) -> list[NodeLoad]:
    """Return the work of each node, from the status of one node."""
    leads = Counter(shard.leader for shard in status.shards)
    clients = Counter(session.node for session in status.sessions if session.connected)
    connected = {peer.node: peer.connected for peer in status.peers} | {status.node: True}
    return [
        NodeLoad(node=name, connected=connected[name], leads=leads[name], sessions=clients[name])
        for name in sorted(connected)
    ]


def describe(seen: TopView, order: str, height: int) -> str:
    """Return the text, for a terminal of this height or for a pipe."""
    sums, is_live = seen.overview.sums, sys.stdout.isatty()
    rates = f"{sums.publish_rate:g} in, {sums.deliver_rate:g} out, {sums.ack_rate:g} acked"
    counts = f"{sums.ready:,} ready, {sums.checked_out:,} at workers, {sums.scheduled:,} scheduled"
    found = [f"{each.severity}: {printable(each.text)}" for each in seen.overview.findings]
    more = [f"... and {len(found) - FINDINGS} more: see `raftmq status`"] * (len(found) > FINDINGS)
    lines = [
        *fields(
            [
                ("cluster", seen.overview.cluster),
                ("per second", rates),
                ("messages", f"{counts}, {sums.parked:,} dead"),
                ("programs", f"{sums.sessions:,}, {sums.workers:,} of them workers that report"),
            ]
        ),
        *found[:FINDINGS],
        *more,
        "",
    ]
    if seen.nodes:
        lines += [*table_of(seen.nodes, NODES).splitlines(), ""]
    # 6 lines are for the time, the heads of the table, the number of other queues, and the keys.
    room = max(QUEUES_LEAST, height - len(lines) - 6) if is_live else QUEUES_PIPED
    if seen.queues:
        lines.append(table_of(seen.queues[:room], QUEUES, kept=4))
    else:
        lines.append("there are no queues")
    if len(seen.queues) > room:
        lines.append(f"... and {len(seen.queues) - room:,} more queues")
    keys = HELP if _hears_keys() else "Ctrl-C quits"
    return "\n".join([*lines, *([f"sorted by {order}; {keys}"] * is_live)])
