"""Finds and shows locks without revealing secret names."""

from itertools import islice
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.locks_as_text import format_lock
from broker.actions.shell_words import command_line
from broker.services.locks.graph import lock_text
from broker.wire.locks import LockView
from broker.wire.secret_locks import HIDDEN, displayed_name
lazy from broker.client import Client

SEARCHED_MAX: Final = 100_000
"""Number of a domain's locks that are searched for a hidden name."""


def find_lock(client: Client, name: str, domain: str) -> LockView | None:
    """Return a lock with its real name, given either that or its `displayed_name`."""
    if domain and name.startswith(HIDDEN):
        for lock in islice(client.locks.all(domain), SEARCHED_MAX):
            if lock.name == name:  # the user may not see the real name
                return lock
            if displayed_name(lock) == name:
                return client.locks.show(lock.name, domain)
    return client.locks.show(name, domain)


def displayed_locks(locks: list[LockView], prefix: str = "") -> list[LockView]:
    """Hide secret names, and omit the locks for which matching `prefix` would reveal a part."""
    shown = (replace(lock, name=displayed_name(lock)) for lock in locks)
    return [lock for lock in shown if lock.name.startswith(prefix)]


class ShowLock(ReadAction):
    """Show a lock's holders, their fencing tokens, and its waiters in order.

    Exits with 1 if the lock has no holders or waiters.
    """

    command = "lock show"
    path = "/locks/{vhost}/{name}"
    operation_name = "getLock"

    name: str
    domain: Annotated[
        str, Meta(description="The lock's domain, if it has one."), InCommand(metavar="NAME")
    ] = ""

    def act(self, client: Client) -> LockView | None:
        lock = find_lock(client, self.name, self.domain)
        return lock and displayed_locks([lock])[0]

    def text(self, answer: LockView) -> str:
        graph = command_line("lock graph", domain=self.domain)
        hint = f"\n\nRun `{graph}` to see which clients are waiting for each other."
        return format_lock(answer) + (hint if answer.waiting else "")

    def missing(self, client: Client) -> str:
        what = f"lock {lock_text(self.domain, self.name)} in virtual host '{client.address.vhost}'"
        return f"{what} has no holders or waiters"

    def hint(self) -> str:
        return "run `raftmq lock list` to list the locks in use, or check the virtual host in --url"


ACTIONS: Final = (ShowLock,)
