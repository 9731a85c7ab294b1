"""The action that ends a client's session."""

from typing import Final

from broker.actions.action import Action, DoneView, Plan, Report
from broker.actions.session_list import list_session_usage
from broker.errors import NotFound
from broker.text.formatting import count_text, process_text
from broker.wire import access as wire
from broker.wire.access import Role
lazy from broker.client import Client


class EndSession(Action):
    """End a session, which requeues its messages and lets its locks expire.

    Running tasks that were acknowledged early fail as lost.

    Its locks stay held until their TTL ends, unless you use `raftmq lock break`. The client can
    reconnect immediately, and Celery workers do. To lock a client out, use `raftmq user`.
    """

    command = "session end"
    method = "DELETE"
    path = "/sessions/{id}"
    role = Role.OPERATOR
    asks = True

    id: int

    def plan(self, client: Client) -> Plan:
        found = next((each for each in list_session_usage(client) if each.id == self.id), None)
        if found is None:
            raise NotFound(
                f"there is no session {self.id}; run `raftmq session list` to list the sessions"
            )
        what = f"session {self.id} of {found.program}{process_text(found.pid, found.host)}"
        locks = "1 lock" if found.locks == 1 else f"{found.locks or 0:,} locks"
        messages = count_text(found.messages or 0, "message")
        return Plan(
            f"end {what}, which holds {messages} and {locks}",
            {"ended": False},
            Report(
                f"ended {what}; released {messages} and left {locks} to expire", {"ended": True}
            ),
        )

    def act(self, client: Client) -> DoneView:
        client.call(lambda seq: wire.EndSession(seq, self.id), None)
        return DoneView()


ACTIONS: Final = (EndSession,)
