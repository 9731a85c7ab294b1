"""The `raftmq lock` commands, which inspect and break distributed locks.

list, show           locks that have holders or waiters
graph, deadlocks     the wait-for graph, and recent deadlocks
break                release a lock by force
"""

from collections.abc import Iterator

import click
import msgspec

from broker.actions.locks import displayed_locks, find_lock
from broker.actions.locks_as_text import LOCKS, holder_text
from broker.actions.shell_words import command_line
from broker.cli.action_commands import add_actions
from broker.cli.confirmation import confirm, dry_run_option, yes_option
from broker.cli.connection import connected, json_option, options, print_result, url_option
from broker.cli.output import Group, RepeatableCommand, print_pages
from broker.cli.terminal import echo
from broker.services.locks.graph import deadlock_text, graph_dot, graph_text, lock_text
from broker.tables import format_item_table
from broker.wire.access import Role
from broker.wire.locks import LOCKS_MAX, Broken, LockHolder, LockView
lazy from broker.actions.rehearsal import require_role
lazy from broker.client import Client

domain_option = click.option(
    "--domain", metavar="NAME", help="Only locks in this domain; '' is the default domain."
)
of_domain_option = click.option(
    "--domain", default="", metavar="NAME", help="The lock's domain, if it has one."
)


@click.group("lock", cls=Group)
def lock() -> None:
    """Inspect and break distributed locks."""


@lock.command("list", cls=RepeatableCommand)
@domain_option
@click.option("--prefix", default="", help="Only locks whose names start with this prefix.")
@click.option("--waiting", is_flag=True, help="Only locks that have waiters.")
@url_option
@json_option
def list_locks(domain: str | None, prefix: str, waiting: bool, url: str, as_json: bool) -> None:
    """List the locks in the virtual host that have holders or waiters.

    HELD BY shows the first holder as session/agent process@host.
    """

    def pages(client: Client) -> Iterator[list[LockView]]:
        after = None
        while True:
            page = client.locks.list(domain, prefix, waiting=waiting, after=after, limit=LOCKS_MAX)
            yield displayed_locks(page.locks, prefix)
            after = page.next
            if after is None:
                return

    nothing = "No clients are waiting for a lock." if waiting else "No locks are held."
    with connected(url) as client:
        print_pages(pages(client), as_json, lambda locks: format_item_table(locks, LOCKS), nothing)


@lock.command("graph", cls=RepeatableCommand)
@domain_option
@click.option(
    "--dot", is_flag=True, help="Print Graphviz input: raftmq lock graph --dot | dot -Tsvg."
)
@url_option
@json_option
def graph(domain: str | None, dot: bool, url: str, as_json: bool) -> None:
    """Show which clients are waiting for locks, and which clients are blocking them.

    Each waiter is shown with the lock's holders and the waiter ahead of it. The graph also reports
    deadlocks across domains, which the cluster cannot resolve.
    """
    if dot and as_json:
        raise click.UsageError("use either --dot or --json, not both")
    with connected(url) as client:
        seen = client.locks.waits(domain)
    plain = {"edges": seen.edges, "cut": seen.cut}
    print_result(plain, as_json, lambda: graph_dot(seen) if dot else graph_text(seen), seen.edges)


@lock.command("deadlocks", cls=RepeatableCommand)
@domain_option
@url_option
@json_option
def deadlocks(domain: str | None, url: str, as_json: bool) -> None:
    """Show recent deadlocks, newest first, and the clients that are currently waiting.

    The cluster resolved each deadlock immediately by rejecting the youngest session's request.
    """
    with connected(url) as client:
        seen = client.locks.waits(domain)
    texts = [deadlock_text(each) for each in seen.deadlocks] or ["No recent deadlocks."]
    print_result(seen, as_json, lambda: "\n\n".join([*texts, graph_text(seen)]), seen.deadlocks)


@lock.command("break")
@click.argument("name")
@of_domain_option
@click.option("--token", type=click.IntRange(1), help="Only if the holder has this fencing token.")
@options(dry_run_option, yes_option, url_option, json_option)
def break_lock(
    name: str, domain: str, token: int | None, dry_run: bool, yes: bool, url: str, as_json: bool
) -> None:
    """Force the release of lock NAME, so that the next waiter acquires it.

    The previous holder finds out only when it next checks the lock. Until then, two clients may be
    working at the same time, unless the resource that they write to checks fencing tokens.
    """
    what = f"lock {lock_text(domain, name)}"
    with connected(url) as client:
        seen = find_lock(client, name, domain)
        if seen is None or not (seen.held or seen.free_at_ms):
            _print_broken(Broken(freed=0, holders=[]), f"{what} is not held", dry_run, as_json)
            return
        holders = [each for each in seen.holders if token is None or each.token == token]
        if token is not None and not holders:
            show = command_line("lock show", name, domain=domain)
            raise click.ClickException(
                f"{what} is not held with token {token}; run `{show}` to see its holders"
            )
        action = _action_text(what, holders, seen.held if token is None else 1)
        if dry_run:
            require_role(client, Role.OPERATOR)
            _print_broken(
                Broken(freed=0, holders=holders),
                f"would {action}\nnothing was changed",
                True,
                as_json,
            )
            return
        if len(holders) > 1 and not yes:
            echo(_holder_lines(holders, seen.held), err=True)
        confirm(_prompt_text(what, seen, holders), yes=yes)
        broken = client.locks.break_seen(seen, token or 0)
    _print_broken(broken, _result_text(what, seen, holders, broken), False, as_json)


def _action_text(what: str, holders: list[LockHolder], held: int) -> str:
    if not holders:
        return f"end the delay after a lost lease, so that {what} is available immediately"
    return f"take {what} from\n{_holder_lines(holders, held)}"


def _prompt_text(what: str, seen: LockView, holders: list[LockHolder]) -> str:
    """Return a one-line confirmation prompt. Multiple holders are listed before the prompt."""
    if not holders:
        return f"End the delay after a lost lease, so that {what} is available immediately?"
    others = (seen.held if len(holders) > 1 else 1) - 1
    more = f" and {others:,} more" if others else ""
    return f"Take {what} from {holder_text(holders[0])}{more} ({seen.waiting:,} waiting)?"


def _result_text(what: str, seen: LockView, holders: list[LockHolder], broken: Broken) -> str:
    if not seen.held:
        return f"{what} is now available to the next waiter"
    if not broken.freed:
        return f"{what} was released before it could be broken"
    text = f"{what} was taken from\n{_holder_lines(broken.holders, broken.freed)}"
    gone = len(holders) - len(broken.holders)
    return f"{text}\n{gone} of the holders had already released the lock" if gone else text


def _holder_lines(holders: list[LockHolder], count: int) -> str:
    lines = [f"  {holder_text(holder)}" for holder in holders]
    if count > len(holders):
        lines.append(f"  and {count - len(holders):,} more")
    return "\n".join(lines)


def _print_broken(broken: Broken, text: str, dry_run: bool, as_json: bool) -> None:
    print_result({**msgspec.structs.asdict(broken), "dry_run": dry_run}, as_json, text)


add_actions(lock)
