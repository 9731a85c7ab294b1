"""Actions that set, show, test and remove the webhook and the heartbeat URL."""

import time
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, DoneView, Plan, ReadAction, Report
from broker.errors import ConfigError, NotFound, RaftMQError, Unavailable
from broker.tables import Columns, format_item_table
from broker.text.formatting import timestamp_text
from broker.wire import webhooks as wire
from broker.wire.access import Role
from broker.wire.webhooks import WebhookView, masked_url, url_error, webhook_name
lazy from broker.client import Client

PATH: Final = "/webhooks"
TEST_S: Final = 30.0
"""How long to wait for the result of a test, which may have to wait for another request."""
TEST_POLL_S: Final = 0.1
HEARTBEAT_HELP: Final = "Select the heartbeat URL instead of the webhook."
Heartbeat = Annotated[bool, Meta(description=HEARTBEAT_HELP)]

COLUMNS: Final[Columns] = {
    "KIND": lambda each: "heartbeat" if each.heartbeat else "webhook",
    "URL": lambda each: each.url,
    "SET AT": lambda each: timestamp_text(each.since_ms),
    "OPEN WARNINGS": lambda each: None if each.heartbeat else each.open_warnings,
    "FAILURE": lambda each: each.failure or None,
}


class ProbeView(msgspec.Struct, frozen=True):
    """The result of a test request."""

    accepted: bool
    response: str  #: the status code and the start of the body, or why there was no response


def _list_webhooks(client: Client) -> list[WebhookView]:
    return msgspec.convert(client.inspect(wire.WEBHOOKS), list[WebhookView])


def _find_webhook(client: Client, heartbeat: bool) -> WebhookView:
    for each in _list_webhooks(client):
        if each.heartbeat == heartbeat:
            return each
    raise NotFound(f"no {webhook_name(heartbeat)} is set")


class SetWebhook(Action):
    """Set the webhook that receives health warnings, or the heartbeat URL.

    The command reads the URL from FILE, or by default from standard input. It can also be given
    directly, but other users can then see it in the process list.
    """

    command = "webhook set"
    method = "PUT"
    path = PATH
    role = Role.ADMIN
    body_name = "NewWebhook"
    unrecorded = ("url",)
    is_secret = True

    url: Annotated[str, Meta(description="An https:// or http:// URL.")]
    heartbeat: Heartbeat = False

    def __post_init__(self) -> None:
        self.url = self.url.strip()
        if fault := url_error(self.url):
            raise ConfigError(fault)

    def act(self, client: Client) -> DoneView:
        client.call(lambda seq: wire.SetWebhook(seq, self.heartbeat, self.url), None)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        url, test = masked_url(self.url), "raftmq webhook test" + " --heartbeat" * self.heartbeat
        text = f"set the {webhook_name(self.heartbeat)} to {url}; try it with `{test}`"
        return Report(text, {"heartbeat": self.heartbeat, "url": url})


class ShowWebhooks(ReadAction):
    """Show the webhook and the heartbeat URL, masked, and whether requests are failing."""

    command = "webhook show"
    path = PATH
    role = Role.ADMIN
    operation_name = "listWebhooks"

    def act(self, client: Client) -> list[WebhookView]:
        return _list_webhooks(client)

    def text(self, answer: list[WebhookView]) -> str:
        if not answer:
            return "No webhook or heartbeat URL. Set one with `raftmq webhook set`."
        return format_item_table(answer, COLUMNS)


class ProbeWebhook(Action):
    """Send a test request from the cluster, and report the receiver's response."""

    command = "webhook test"
    method = "POST"
    path = f"{PATH}/test"
    role = Role.ADMIN
    body_name = "WebhookChoice"

    heartbeat: Heartbeat = False

    def act(self, client: Client) -> ProbeView:
        client.call(lambda seq: wire.ProbeWebhook(seq, self.heartbeat), None)
        first = seen = _find_webhook(client, self.heartbeat)
        deadline = time.monotonic() + TEST_S
        while seen.tests_done < max(1, first.tests_requested):
            if time.monotonic() > deadline:
                raise Unavailable(f"the test did not finish within {TEST_S:g} s")
            time.sleep(TEST_POLL_S)
            seen = _find_webhook(client, self.heartbeat)
        return ProbeView(seen.test_passed, seen.test_response)

    def report(self, client: Client, answer: ProbeView) -> Report:
        name = webhook_name(self.heartbeat)
        if not answer.accepted:
            raise RaftMQError(f"the test of the {name} failed: {answer.response}")
        text = f"the {name} accepted the test: {answer.response}"
        return Report(text, msgspec.structs.asdict(answer))


class RemoveWebhook(Action):
    """Remove the webhook or the heartbeat URL."""

    command = "webhook remove"
    method = "DELETE"
    path = PATH
    role = Role.ADMIN
    asks = True
    asks_scripts = False

    heartbeat: Heartbeat = False

    def plan(self, client: Client) -> Plan:
        url = _find_webhook(client, self.heartbeat).url
        text = f"remove the {webhook_name(self.heartbeat)} {url}"
        return Plan(text, {"heartbeat": self.heartbeat, "url": url})

    def act(self, client: Client) -> DoneView:
        client.call(lambda seq: wire.RemoveWebhook(seq, self.heartbeat), None)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        return Report(f"removed the {webhook_name(self.heartbeat)}")


ACTIONS: Final = (SetWebhook, ShowWebhooks, ProbeWebhook, RemoveWebhook)
