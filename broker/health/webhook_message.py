"""Formats webhook messages as JSON that Slack, Mattermost and programs can all read."""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from broker.health.observations import RULES_BY_NAME
from broker.health.rules import Scope
from broker.health.schedules import dashboard_page
from broker.health.sections import help_for
from broker.text.formatting import excerpt, printable
from broker.wire.webhooks import WarningEvent

TEXT_MAX: Final = 2000
"""Maximum length of a message's text in UTF-16 code units, which is the limit of Discord."""

_INERT: Final = str.maketrans({"`": "'", "<": "\u2039", ">": "\u203a", "@": "@\u200b"})


class EventView(msgspec.Struct, frozen=True, kw_only=True):
    """One event of a message. Its strings are not escaped."""

    id: str
    state: str  #: firing or resolved
    name: str
    subject: str
    vhost: str
    severity: str
    summary: str
    advice: str
    help: str
    url: str = ""  #: the dashboard page that shows the warning


class WebhookMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The body of a request to the webhook."""

    text: str
    id: str
    cluster: str
    at_ms: int
    events: list[EventView]
    parse: str = "none"  #: stops Slack from turning names that resemble domains into links


def encode_message(
    cluster: str, id: str, at_ms: int, events: Sequence[WarningEvent], dashboard: str = ""
) -> bytes:
    """Return the JSON of a message. One without events is a test message."""
    views = [_view(f"{id}-{number}", event, dashboard) for number, event in enumerate(events, 1)]
    texts = _texts(f"RaftMQ cluster {_literal(excerpt(cluster))}", views)
    text = next(each for each in texts if len(each.encode("utf-16-le")) <= 2 * TEXT_MAX)
    message = WebhookMessage(text=text, id=id, cluster=cluster, at_ms=at_ms, events=views)
    return msgspec.json.encode(message)


def _texts(title: str, views: list[EventView]) -> Iterator[str]:
    """Yield ever shorter texts. Lines stay whole, because a cut could leave a code span open."""
    yield "\n".join([title, *(map(_line, views) if views else ["This is a test message."])])
    lines = [_line(msgspec.structs.replace(view, advice="")) for view in views]
    yield "\n".join([title, *lines])
    for shown in reversed(range(len(lines))):
        rest = f"{len(lines) - shown} more not shown; run `raftmq doctor` for the open warnings."
        yield "\n".join([title, *lines[:shown], rest])


def _view(id: str, event: WarningEvent, dashboard: str) -> EventView:
    rule = RULES_BY_NAME.get(event.key.check)  # another version may have announced the warning
    page = dashboard_page(event.key) if rule and rule.scope is Scope.SCHEDULE else ""
    return EventView(
        id=id,
        state="resolved" if event.is_resolved else "firing",
        name=event.key.check,
        subject=event.key.subject,
        vhost=event.key.vhost,
        severity=event.severity,
        summary=_resolution(event) if event.is_resolved else event.text,
        advice=rule.advice if rule else "",
        help=f"raftmq manual {help_for(rule, event.text)}" if rule else "",
        url=dashboard and dashboard + page,
    )


def _resolution(event: WarningEvent) -> str:
    """Describe the end of a warning. The event's text dates from when it was announced."""
    check, subject = event.key.check, excerpt(event.key.subject, 120)
    name = f"{check} for {subject}" if subject else check
    return f"{name} has cleared. The earlier report was: {event.text}"


def _line(event: EventView) -> str:
    if event.state == "resolved":
        return f"Resolved: {_literal(event.summary)}"
    link = event.url if "#" in event.url else ""  # a link to the overview would be on every line
    words = f"{event.severity.capitalize()}:", _literal(event.summary), link, event.advice
    return " ".join(filter(None, words))


def _literal(text: str) -> str:
    """Format untrusted text so that it cannot contain mentions, links or markup.

    Slack and Mattermost have different escapes, but both display a code span literally. Slack still
    interprets angle brackets and URLs in it, so those are defused too.
    """
    inert = printable(text).translate(_INERT).replace("://", ":\u200b//")
    return f"`{inert}`"
