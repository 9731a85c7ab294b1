"""Explains which hold or limit is delaying a ready message (see `queues/fairness/`)."""

import time
from typing import Final

from broker.client import Client
from broker.errors import NotFound
from broker.text.formatting import age_text
from broker.wire.keys import KEY, KEYS_LISTED_MAX, KeysView, KeyView, key_error
from broker.wire.queues import MessageView

LOOKUPS_MAX: Final = 50
"""Maximum number of extra requests for fairness keys that a queue's key listing omits."""


class KeyWaits:
    """Caches the state of each queue's fairness keys for the duration of one request."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._queues: dict[str, KeysView] = {}
        self._texts: dict[tuple[str, str], str] = {}  #: keyed by (queue, fairness key)
        self._asked = 0

    def explain(self, message: MessageView) -> str:
        """Describe the hold or limit that is delaying a ready message, or return "" if unknown."""
        queue, given = message.queue, message.headers.get(KEY)
        key = "" if key_error(given) else str(given)
        if queue not in self._queues:
            self._queues[queue] = self._read(queue, None)
        seen = self._queues[queue]
        is_unlisted = (queue, key) not in self._texts and seen.total > len(seen.keys)
        if is_unlisted and self._asked < LOOKUPS_MAX:
            self._asked += 1
            self._read(queue, key)
        return self._texts.setdefault((queue, key), "")

    def _read(self, queue: str, key: str | None) -> KeysView:
        try:
            seen = self._client.queue_keys(queue, KEYS_LISTED_MAX, key=key)
        except NotFound:  # the queue was deleted concurrently
            return KeysView()
        self._texts |= {(queue, each.key): _text(each, seen) for each in seen.keys}
        return seen


def _text(key: KeyView, queue: KeysView) -> str:
    name = f"key '{key.key}'" if key.key else "the default key"
    match key.waits_for:
        case "":
            return ""
        case "hold":
            left_s = max(0, (key.held_until_ms or 0) / 1000 - time.time())
            return f"{name} is on hold for another {age_text(left_s)}"
        case "running-per-key":
            return f"{name} has reached running-per-key={key.running_max}"
        case "rate-per-key":
            return f"{name} has reached rate-per-key={key.rate}"
    return f"the queue has reached {key.waits_for}={queue.limits.get(key.waits_for)}"
