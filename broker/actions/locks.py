"""The action that shows a single lock."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.locks_as_text import format_lock
from broker.actions.shell_words import command_line
from broker.locks.graph import lock_text
from broker.wire.locks import LockView

if TYPE_CHECKING:
    from broker.client import Client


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
        return client.locks.show(self.name, self.domain)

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
