"""Clearer wording for rejections that the cluster must keep sending in their original form.

A shard stores each rejection, so that it can answer a repeated operation. Its text is therefore
replicated state, and replicas of different versions would diverge if it changed. The client
rewords it instead, just before it raises the exception.
"""

from __future__ import annotations

import re
from typing import Final

WORDING: Final = {
    # Queues, exchanges and policies
    "setting '{}' is none that a policy can give a queue, which are {}": (
        "'{}' is not a policy setting for queues; valid settings are {}"
    ),
    "setting '{}' is none that a policy can give an exchange, only {}": (
        "'{}' is not a policy setting for exchanges; the only valid setting is {}"
    ),
    "argument '{}' is none of {}": "unknown argument '{}'; valid arguments are {}",
    "exchange '{}': there is no kind '{}', only {}": (
        "exchange '{}': unknown type '{}'; valid types are {}"
    ),
    "names like '{}' are the broker's own": "the name '{}' is reserved for the broker",
    "the predeclared exchange '{}' stays": "the predeclared exchange '{}' cannot be deleted",
    "the bindings of the default exchange are not to be changed": (
        "the bindings of the default exchange cannot be changed"
    ),
    "the queue has consumers, so none can have it to itself": (
        "cannot add an exclusive consumer, because the queue already has consumers"
    ),
    "the queue knows {} keys, which is its limit: use fewer keys, or more queues": (
        "the queue has reached its limit of {} fairness keys: use fewer keys or more queues"
    ),
    "there are {} users, the limit": "the cluster has reached its limit of {} users",
    "there is no limit {}, only {}": "unknown limit {}; valid limits are {}",
    # Patterns of policies. Each follows a character and its position.
    "is not expected here; write '\\' before it to mean itself": (
        "is unexpected; escape it with '\\' to match it literally"
    ),
    "after '(?' is not known here; only '(?:' is": "is not supported after '(?'; only '(?:' is",
    "after '\\' is not known here": "is not a supported escape sequence",
    "stands where the group must end with ')'": "is unexpected; expected ')' to close the group",
    "stands where the brackets must end with ']'": "is unexpected; expected ']' to close the class",
    "stands after a range that is none": "follows an invalid range",
    "stands after a negated class, which is not known in brackets": (
        "follows a negated class, which is not supported inside brackets"
    ),
    # Locks
    "{} is {} as long as anybody holds it or waits for it: use it as such": (
        "{} has a different type: it is {}, and stays so while it has holders or waiters"
    ),
    "is what you wait for already: wait for that, or cancel it": (
        "has already been requested by this owner: wait for that request or cancel it"
    ),
    "is not held by you, you wait for it: cancel that": (
        "has not been granted yet: cancel the request instead"
    ),
    "mode {} with limit {} is no way to hold a lock": "invalid lock mode {} with limit {}",
    "{}: one serves for many locks": "{}: share one lease between locks",
    # Results and the cache
    "the chord has {} parts, which is the limit (parts_per_chord_max)": (
        "the chord has reached the limit of {} header tasks (parts_per_chord_max)"
    ),
    " (cache_keys_per_shard_max): give them a ttl, or delete some": (
        " (cache_keys_per_shard_max): set a TTL on cached values, or delete some"
    ),
    " (cache_rights_per_session_max): give some back": (
        " (cache_rights_per_session_max): release some keys first"
    ),
    "size = {}, and this chord was begun with a size of {}": (
        "size {} does not match the chord's original size of {}"
    ),
    "what is stored under this key is a value and no counter: use another key": (
        "this key holds a value that is not a counter: use another key"
    ),
    "what stands under this key is bytes and no number: put a number there first": (
        "this key holds a value that is not a number: store a number in it first"
    ),
    "{}: give them a ttl, or forget some": "{}: set a TTL on results, or delete some",
}
"""Maps the end of a stored text to its replacement. Each `{}` is a value that is carried over."""

_TEXT_MAX: Final = 2000
"""Longer texts are left as they are, which bounds the time that matching takes."""


def reword(text: str) -> str:
    """Return the text of a rejection as users should see it."""
    if len(text) > _TEXT_MAX:
        return text
    for stored, shown in WORDING.items():
        parts = stored.split("{}")
        if not all(part in text for part in parts):
            continue  # the usual case, and much cheaper than a regular expression
        if found := re.search("(.*)".join(map(re.escape, parts)) + "$", text, re.DOTALL):
            return text[: found.start()] + shown.format(*found.groups())
    return text
