"""Actions that create and list deploy markers."""

from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import Action, ReadAction, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.times import check_time, resolve_time_ms
from broker.system.clock import now_ms
from broker.tables import Columns, format_item_table
from broker.text.formatting import age_text, printable, timestamp_text
from broker.wire.access import Role
from broker.wire.tasks import Deploy
lazy from broker.client import Client

DEPLOYS: Final[Columns] = {
    "DEPLOY": lambda each: each.name,
    "TIME": lambda each: timestamp_text(each.at_ms),
    "AGE": lambda each: age_text(max(0, now_ms() - each.at_ms) / 1000),
    "NOTE": lambda each: each.note or None,
}


class MarkDeploy(Action):
    """Record a deploy marker for a new version of the application.

    NAME is a commit or version. The dashboard draws the marker on its charts, and `--since deploy`
    refers to it. Repeating a name within ten minutes has no effect, so every machine can run the
    command.
    """

    command = "deploy mark"
    method = "POST"
    path = "/deploys"
    role = Role.APP
    body_name = "NewDeploy"

    name: Annotated[str, Meta(description="A commit or a version.")]
    note: Annotated[str, Meta(description="A description of what changed.")] = ""
    at: Annotated[
        str,
        Meta(
            description="Time of the deploy, if not now: 10m, 13:05, 2030-01-31T08:00Z or Unix ms."
        ),
        InCommand(metavar="TIME"),
    ] = ""
    vhost: Annotated[str, ONLY_HTTP] = "/"

    def __post_init__(self) -> None:
        check_time("at", self.at)

    def act(self, client: Client) -> Deploy:
        name, at_ms = self.name.strip(), resolve_time_ms(client, "at", self.at) or 0
        at_ms = client.tasks.mark_deploy(name, note=self.note, at_ms=at_ms)
        return Deploy(name=name, at_ms=at_ms, vhost=client.address.vhost, note=self.note)

    def report(self, client: Client, answer: Deploy) -> Report:
        text = f"marked deploy '{printable(answer.name)}' at {timestamp_text(answer.at_ms)}"
        return Report(text, {"name": answer.name, "at_ms": answer.at_ms})


class ListDeploys(ReadAction):
    """List the deploy markers, newest first."""

    command = "deploy list"
    path = "/deploys"
    operation_name = "listDeploys"
    asks_for_vhost = True

    def act(self, client: Client) -> list[Deploy]:
        return client.tasks.deploys()

    def text(self, answer: list[Deploy]) -> str:
        if not answer:
            return "No deploy markers. Create one with `raftmq deploy mark NAME`."
        return format_item_table(answer, DEPLOYS)


ACTIONS: Final = (MarkDeploy, ListDeploys)
