"""Default fairness keys for outgoing messages. The broker reads the key from the `x-key` header.

The first of these rules that applies determines the key:

1. An existing `x-key` header is used as is. None or "" means that the message has no key.
2. A `MessageGroupId` property is copied to the header, because `retry()` drops properties.
3. A task that is sent by or on behalf of a task inherits that task's key.
"""

from typing import Any, Final

from broker.client.scopes import request_with
from broker.wire.keys import KEY

GROUP_ID: Final = "MessageGroupId"
"""The property that Amazon SQS applications use for the fairness key."""


def with_key(properties: dict[str, Any], headers: dict[str, Any]) -> dict[str, Any]:
    """Return the headers with the message's fairness key added. The arguments are not modified."""
    if KEY in headers:
        return headers
    key = properties.get(GROUP_ID)
    if key is None and "task" in headers and (request := request_with(KEY)):
        key = request.headers[KEY]
    return headers if key is None else {**headers, KEY: key}
