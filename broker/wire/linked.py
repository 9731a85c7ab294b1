"""Protocol for finding queued tasks by the IDs that they name: root, parent, group, later steps.

`FindLinked` does a bounded amount of work on every queue shard, and returns a page from each. A
search continues with the cursors of the pages that have one.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.wire.base import ClientOperation
from broker.wire.queues import Seen
from broker.wire.task_ends import NAME_MAX

LINKED: Final = "find-linked"
"""The name under which a `LinkedQuestion` is sent."""
IDS_MAX: Final = 256
"""Maximum number of IDs in one search."""
MESSAGES_MAX: Final = 1000
"""Maximum number of messages on one page."""
BODY_BYTES_MAX: Final = 4096
"""Number of bytes of a message's body that a page includes."""
UNREADABLE: Final = ""
"""Stands for the ID of a later step that the node cannot read, as in a compressed message whose
properties do not list all of them.
"""


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """The part of a shard that a search has yet to cover."""

    shard: int
    after: Annotated[int, Meta(ge=0)] = 0  #: a message ID
    until: Annotated[int, Meta(ge=0)] = 0  #: the last message ID when the search began; 0: now


class FindLinked(ClientOperation, frozen=True, tag=223):
    """Find the tasks that name one of these IDs. Reply: a `LinkedPage` from each shard.

    The search covers the replicated queues of the virtual host, and only messages that were
    published with `options["key"]`. It compares hashes, so it can return an unrelated message.
    """

    ids: tuple[str, ...]  #: as the task history records them
    cursors: tuple[Cursor, ...] = ()  #: empty: start a search
    limit: int = MESSAGES_MAX  #: maximum number of messages on a page


class LinkedQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The per-shard query for `FindLinked`."""

    vhost: str
    ids: tuple[Annotated[str, Meta(max_length=NAME_MAX)], ...]
    cursor: Cursor
    limit: int
    bytes_max: int  #: the size of the payloads at which a page ends


class LinkedMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message that a search has found. Rendering a `MessageView` would cost ten times as much."""

    queue: str
    seen: Seen
    exchange: str
    routing_key: str
    published_ms: int
    payload_bytes: int  #: size of the whole payload
    body_bytes: int  #: size of the whole body if `payload` has only its start, otherwise 0
    payload: bytes  #: empty unless the message simply waits; `Browse` has its details
    removal: str = ""  #: why the message has left its queue, if a worker has yet to finalize it


class LinkedPage(msgspec.Struct, frozen=True, array_like=True):
    """A shard's response to a `LinkedQuestion`. It can be empty even though more follows."""

    messages: list[LinkedMessage]  #: by ascending ID
    next: Cursor | None  #: None: the shard has been searched
    unindexed: int  #: number of the virtual host's messages that the index has yet to reach
    damaged: int  #: number of messages that were skipped because they are damaged on disk
    now_ms: int  #: by the cluster's clock
