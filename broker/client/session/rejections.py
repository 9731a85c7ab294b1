"""Rewords rejection messages whose original text the cluster cannot change.

A shard stores each rejection, so that it can answer a repeated operation. The rejection's text is
therefore replicated state, and replicas of different versions would diverge if it changed. The
client rewords it instead, just before raising the exception.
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
    "there is no limit {}, only {}": "unknown limit {}; valid limits are {}",
    "there are {} {}, which is the limit": "the cluster has reached its limit of {} {}",
    "{} messages are waiting, which is the limit of a queue": (
        "the queue is full: {} messages are waiting (ready_per_queue_max)"
    ),
    "{} messages are ready, and its max-length is {}": (
        "the queue is full: its length is {} and max-length is {}"
    ),
    "{} bytes are ready, and its max-length-bytes is {}": (
        "the queue is full: it holds {} bytes of ready messages and max-length-bytes is {}"
    ),
    (
        "{} deduplication ids are remembered, which is the limit of a queue: shorten "
        "their window (x-deduplication-window), or send fewer"
    ): (
        "the queue has reached its limit of {} deduplication IDs: shorten "
        "x-deduplication-window, or publish fewer deduplicated messages"
    ),
    "{} '{}' exists with {} {}, and {} was asked for": (
        "{} '{}' already exists with {}={}, but {} was requested"
    ),
    "{} '{}' exists with other arguments: '{}' differs": (
        "{} '{}' already exists with a different value for argument '{}'"
    ),
    "argument 'x-dead-letter-routing-key' needs 'x-dead-letter-exchange' beside it": (
        "argument 'x-dead-letter-routing-key' requires 'x-dead-letter-exchange'"
    ),
    "option '{}' is the broker's own: put the key into the header {}": (
        "option '{}' is reserved for the broker: set the fairness key in the {} header"
    ),
    "with the other fields {} are allowed (header_bytes_max)": (
        "the limit for headers and properties combined is {} (header_bytes_max)"
    ),
    "has {} bytes; {} are allowed": "is {} bytes long, but only {} bytes are allowed",
    "must have a time between 1 ms and 31 days": "must have a period between 1 ms and 31 days",
    "name of a policy is empty": "the name must not be empty",
    "settings of a policy are empty: name at least one": "at least one setting is required",
    "consumer {} is below 0": "consumer ID {} must not be negative",
    "consumer {} has been used in this session": (
        "consumer ID {} has already been used in this session"
    ),
    "the session has {} consumers here": (
        "the session has reached its limit of {} consumers on this shard "
        "(consumers_per_session_max)"
    ),
    "there is no outcome {}": "unknown message outcome {}",
    # Users and sessions
    "there are {} users, the limit": "the cluster has reached its limit of {} users",
    "there is a user '{}' already": "user '{}' already exists",
    "there is no user with a password and the role admin in all virtual hosts": (
        "security requires a user who has a password and the admin role in all virtual hosts"
    ),
    "there is no such session (any more)": "the session has ended or does not exist",
    "there is no such session (any more), or its token is another": (
        "the session has ended or does not exist, or its token does not match"
    ),
    "the session is over": "the session has ended",
    "{} later operations are done, and seq {} is not": (
        "the session has reached its limit of {} operations completed ahead of pending "
        "operation {} (remembered_per_session_max)"
    ),
    # Patterns of policies. A `{}` after the colon is a character and its position.
    "is no pattern: its end stands where the group must end with ')'": "is invalid: missing ')'",
    "is no pattern: its end stands where the brackets must end with ']'": "is invalid: missing ']'",
    "is no pattern: its end after '\\' is not known here": "is invalid: it ends with a lone '\\'",
    "is no pattern: its end after '(?' is not known here; only '(?:' is": (
        "is invalid: it ends with an incomplete '(?'"
    ),
    "is no pattern: its end stands after a range that is none": (
        "is invalid: it ends with an invalid range"
    ),
    "is no pattern: its end stands after a negated class, which is not known in brackets": (
        "is invalid: negated classes are not supported inside brackets"
    ),
    "is no pattern: {} is not expected here; write '\\' before it to mean itself": (
        "is invalid: unexpected {}; escape it with '\\' to match it literally"
    ),
    "is no pattern: {} after '(?' is not known here; only '(?:' is": (
        "is invalid: {} cannot follow '(?'; only '(?:' is supported"
    ),
    "is no pattern: {} after '\\' is not known here": "is invalid: unsupported escape character {}",
    "is no pattern: {} stands where the group must end with ')'": (
        "is invalid: expected ')' but found {}"
    ),
    "is no pattern: {} stands after a range that is none": (
        "is invalid: bad character range before {}"
    ),
    "is no pattern: {} stands after a negated class, which is not known in brackets": (
        "is invalid: the negated class before {} is not supported inside brackets"
    ),
    "is no pattern: {} opens more than {} groups within one another": (
        "is invalid: {} exceeds the limit of {} nested groups"
    ),
    # Locks
    "is no semaphore as long as anybody holds it or waits for it: use it as such": (
        "is in use as a lock and cannot be used as a semaphore while it has holders or waiters"
    ),
    (
        "is a semaphore with a limit of {} as long as anybody holds it or waits for it: "
        "use it as such"
    ): (
        "is in use as a semaphore with a limit of {}; its type and limit cannot change "
        "while it has holders or waiters"
    ),
    "is what you wait for already: wait for that, or cancel it": (
        "has already been requested by this owner: wait for that request or cancel it"
    ),
    "is not held by you, you wait for it: cancel that (session {}, agent {} does, with token {})": (
        "has not been granted yet: cancel the request instead (held by session {}, agent "
        "{}, with token {})"
    ),
    "is not held by you (session {}, agent {} does, with token {})": (
        "is not held by this owner (held by session {}, agent {}, with token {})"
    ),
    "is not held by you (nobody holds it)": "is not held by any owner",
    "is held by you, shared: upgrade it": (
        "is already held by this owner in shared mode: upgrade it instead"
    ),
    "is held by you, shared, and you wait to upgrade it: wait for that, or cancel it": (
        "already has a pending upgrade by this owner: wait for the upgrade or cancel it"
    ),
    "is held by you as a semaphore, which has neither readers nor writers": (
        "is a semaphore, so it cannot be upgraded or downgraded"
    ),
    "{} is held by you under lease {}: use that one": (
        "{} is already held by this owner under lease {}: use that lease"
    ),
    "{} is held by you with token {}, not {}": "{} is held by this owner with token {}, not {}",
    "mode {} with limit {} is no way to hold a lock": "invalid lock mode {} with limit {}",
    "mode {}: a lock is made exclusive (1) or shared (0)": (
        "cannot convert a lock to mode {}; valid modes are 0 (shared) and 1 (exclusive)"
    ),
    "there is no lease {} (any more): open one": (
        "lease {} has ended or does not exist: open a new lease"
    ),
    "lease {} has a ttl of {} ms: open one of another number": (
        "lease {} is already open with a TTL of {} ms: use another lease ID for a different TTL"
    ),
    "the session has {} leases here, which is the limit: one serves for many locks": (
        "the session has reached its limit of {} leases on this shard "
        "(leases_per_session_max): share one lease between locks"
    ),
    "{} waits for locks, which is the limit (lock_waiters_per_shard_max): try again later": (
        "the shard has reached its limit of {} waiting lock requests "
        "(lock_waiters_per_shard_max): try again later"
    ),
    (
        "{} locks are in use, which is the limit (locks_per_shard_max): release some, or "
        "try again later"
    ): (
        "the shard has reached its limit of {} locks (locks_per_shard_max): release some "
        "locks, or try again later"
    ),
    # Results and the cache
    "the chord has {} parts, which is the limit (parts_per_chord_max)": (
        "the chord has reached the limit of {} header tasks (parts_per_chord_max)"
    ),
    "size = {}, and this chord was begun with a size of {}": (
        "size {} does not match the chord's original size of {}"
    ),
    (
        "{} results are stored, which is the limit (results_per_shard_max): give them a "
        "ttl, or forget some"
    ): (
        "the shard has reached its limit of {} results (results_per_shard_max): set a "
        "TTL on results, or delete some"
    ),
    "what is stored under this key is a value and no counter: use another key": (
        "this key holds a value that is not a counter: use another key"
    ),
    "by = {} exceeds what a counter holds": "incrementing by {} would overflow the counter",
    "what stands under this key is bytes and no number: put a number there first": (
        "this key holds a value that is not a number: store a number in it first"
    ),
    "{} is not between {} and {}: a number has 64 bits": (
        "{} is outside the 64-bit range of {} to {}"
    ),
    (
        "{} keys are cached in this shard, which is the limit "
        "(cache_keys_per_shard_max): give them a ttl, or delete some"
    ): (
        "the shard has reached its limit of {} cached keys (cache_keys_per_shard_max): "
        "set a TTL on cached values, or delete some"
    ),
    (
        "{} sessions have copies of this shard's keys, which is the limit "
        "(cache_sessions_per_shard_max): share a client in each process"
    ): (
        "the shard has reached its limit of {} sessions with cached copies "
        "(cache_sessions_per_shard_max): use one client per process"
    ),
    (
        "the session owns {} keys here, which is the limit "
        "(cache_rights_per_session_max): give some back"
    ): (
        "the session has reached its limit of {} owned keys on this shard "
        "(cache_rights_per_session_max): release some keys first"
    ),
    "the session's lease has run out, or there was none: join again": (
        "the session's cache lease has expired or does not exist: join the cache again"
    ),
}
"""Maps the end of a stored text to its replacement. Each `{}` is a value that is carried over.

The first matching entry applies, so specific entries precede general ones.
"""

_TEMPLATES: Final = [(stored.split("{}"), shown) for stored, shown in WORDING.items()]
"""The entries of `WORDING`, with each stored text split into its literal parts."""

_TEXT_MAX: Final = 2000
"""Longer texts are left as they are, which bounds the time that matching takes."""


def reword(text: str) -> str:
    """Return the text of a rejection as users should see it."""
    if len(text) > _TEXT_MAX:
        return text
    for parts, shown in _TEMPLATES:
        if not all(part in text for part in parts):
            continue  # the usual case, and much cheaper than a regular expression
        if found := re.search("(.*)".join(map(re.escape, parts)) + "$", text, re.DOTALL):
            return text[: found.start()] + shown.format(*found.groups())
    return text
