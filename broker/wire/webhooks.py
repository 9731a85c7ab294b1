"""Protocol for the webhook that receives health warnings, and for the heartbeat URL.

Shard 0 stores both URLs. They are secrets, so no response contains them.
"""

import re
from typing import Final
from urllib.parse import urlsplit

import msgspec

from broker.wire.base import ClientCommand, ClientOperation, Command

WEBHOOKS: Final = "webhooks"
"""The `Inspect` kind that lists `WebhookView` records."""
URL_LENGTH_MAX: Final = 2000
_HOST: Final = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?|[0-9a-f:.]+")


class SetWebhook(ClientOperation, frozen=True, tag=118):
    """Set the webhook URL or the heartbeat URL. Confirmed."""

    heartbeat: bool
    url: str


class WebhookSet(ClientCommand, frozen=True, tag=144):
    """Set the webhook URL or the heartbeat URL."""

    heartbeat: bool
    url: str


class RemoveWebhook(ClientOperation, frozen=True, tag=119):
    """Remove the webhook URL or the heartbeat URL. Confirmed."""

    heartbeat: bool


class WebhookRemove(ClientCommand, frozen=True, tag=145):
    """Remove the webhook URL or the heartbeat URL."""

    heartbeat: bool


class ProbeWebhook(ClientOperation, frozen=True, tag=120):
    """Ask the leader of shard 0 to send a test request. Confirmed before it is sent."""

    heartbeat: bool


class WebhookProbe(ClientCommand, frozen=True, tag=146):
    """Ask the leader of shard 0 to send a test request."""

    heartbeat: bool


class WarningKey(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The identity of a health warning, which stays the same while its text changes."""

    check: str
    subject: str = ""  #: a node, queue, task, limit or application
    vhost: str = ""


class WarningEvent(msgspec.Struct, frozen=True, array_like=True):
    """The start, escalation or end of a health warning."""

    key: WarningKey
    severity: str
    text: str
    is_resolved: bool = False


class WebhookAnnounce(Command, frozen=True, tag=147):
    """Store the next webhook message, unless an earlier one is still undelivered."""

    webhook: int  #: `WebhookRecord.id`
    number: int
    events: list[WarningEvent]


class WebhookOutcome(Command, frozen=True, tag=148):
    """Record the outcome of a request to the webhook or the heartbeat URL."""

    webhook: int
    failure: str  #: why requests keep failing; "": they do not
    delivered: int = 0  #: number of the message that the receiver accepted
    test: int = 0  #: number of the test that `response` belongs to
    response: str = ""


class WebhookView(msgspec.Struct, frozen=True, kw_only=True):
    """The webhook or the heartbeat URL, as shown to admins."""

    heartbeat: bool
    url: str  #: masked
    since_ms: int  #: Unix time at which the URL was set
    failure: str  #: why requests keep failing; "" if they do not
    open_warnings: int  #: warnings that have been announced and not yet resolved
    tests_requested: int
    tests_done: int
    test_passed: bool
    test_response: str  #: the receiver's response to the last test


WebhookOperation = SetWebhook | RemoveWebhook | ProbeWebhook
WebhookCommand = WebhookSet | WebhookRemove | WebhookProbe | WebhookAnnounce | WebhookOutcome
WEBHOOK_CHANGES: Final[dict[type[ClientOperation], type[Command]]] = {
    SetWebhook: WebhookSet,
    RemoveWebhook: WebhookRemove,
    ProbeWebhook: WebhookProbe,
}


def webhook_name(heartbeat: bool) -> str:
    """Return the name by which messages refer to one of the two URLs."""
    return "heartbeat URL" if heartbeat else "webhook"


def url_error(url: str) -> str:
    """Return why a URL cannot be used, or "". The message never quotes the URL."""
    if not url:
        return "the URL is empty"
    if len(url) > URL_LENGTH_MAX:
        return f"the URL is longer than {URL_LENGTH_MAX:,} characters"
    if not url.lower().startswith(("http://", "https://")):
        return "the URL must start with https:// or http://, without quotes or brackets around it"
    if not re.fullmatch(r"[!-~]+", url) or re.search(r'["<>\\`]', url):
        return (
            "the URL contains a space, line break, quote, backslash, angle bracket or non-ASCII "
            "character: remove or percent-encode it"
        )
    if "***" in url:
        return "the URL is masked: copy the complete URL from the receiving service"
    try:
        parts = urlsplit(url)
        is_valid = parts.port != 0 and _HOST.fullmatch(parts.hostname or "")
    except ValueError:
        is_valid = False
    return "" if is_valid else "the URL has an invalid host name or port"


def masked_url(url: str) -> str:
    """Return the scheme and domain of a valid URL. Some services put the secret in a subdomain."""
    parts = urlsplit(url)
    host = (parts.hostname or "").rstrip(".")
    labels = host.split(".")
    if ":" in host:
        host = f"[{host}]"
    elif len(labels) > 2 and not labels[-1].isdigit():
        host = ".".join(["***", *labels[-2:]])
    return f"{parts.scheme}://{host}/***"
