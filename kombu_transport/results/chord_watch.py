"""The *watch* of an open chord, which stores what a worker needs to finish it without its parts.

A watched chord does not expire. Its sender starts the watch, the worker that ends the chord deletes
it, and `abandoned_chords.py` handles the watches that remain. Workers before 0.6.0 do neither, so a
watch does expire unless a sweep renews it. A chord that has lost its watch can still finish.

A watch is itself a chord that never completes, because a shard can list only those. Each of its
parts is a *note*, which is a line of JSON and optional data.
"""

from contextlib import suppress
from hashlib import blake2b
from operator import methodcaller
from typing import Any, Final

import msgspec
from celery import maybe_signature
from kombu import serialization
from kombu.exceptions import EncodeError
from kombu.utils.encoding import str_to_bytes

from broker.client.scopes import request_with
from broker.errors import RaftMQError
from broker.tasks.model.chord_keys import KEY_FIELD, WATCH_KEY
from broker.wire.keys import KEY
from broker.wire.plain_values import plain
from broker.wire.tenants import SCOPE
from kombu_transport.publishing.chord_sends import SEND_ID, WATCHED
from kombu_transport.results.chord_repair import KEEP_S
from kombu_transport.runtime.tenants import schema_headers, scope_of_call

IMMEDIATELY_S: Final = 0.001
"""The time to live that deletes a chord. Ending it would leave a tombstone."""
LONG_S: Final = 30 * 86_400.0
"""Minimum time to live of a watch that has a nested header, or that a worker has written to."""
NEVER_S: Final = 5 * 365 * 86_400.0
"""Time to live of a watched chord. 0 would keep the one that a worker before 0.6.0 has set.

A tombstone inherits it, so the worker that ends the chord must shorten it first.
"""
VHOST_CHARACTERS: Final = 12
OWNER_FIELD: Final = "raftmq_queues"
"""Field of a chord's part with its `watch_prefix`, which is needed once the watch has expired."""


class Note(msgspec.Struct, frozen=True, tag=True):
    """The key comes first, because nodes search only the start of a part."""

    key: str = msgspec.field(name=KEY_FIELD)
    send: str  #: the ID of the send, because a chord can be sent again


class Sent(Note, frozen=True):
    ttl: float  #: the sender's `result_chord_expires`
    header: Any  #: `GroupResult.as_tuple()` if the header contains groups, otherwise None


class Ignored(Note, frozen=True):
    """A task has raised `Ignore`, so some parts will not be counted."""

    task_id: str
    parts: dict[str, str]  #: the name of each such part -> its task ID
    cluster: str  #: the ID of the broker's cluster, which a restore changes


class Body(Note, frozen=True):
    """Precedes the first `Ignored`. Its data is the serialized body."""

    headers: dict[str, Any]  #: those that select the tenant of the errbacks
    content_type: str
    content_encoding: str


class Excused(Note, frozen=True):
    """An ignored task was dealt with from outside, for example by storing its result."""

    task_id: str


_encode: Final = msgspec.json.Encoder(enc_hook=lambda value: str(plain(value))).encode
_decode: Final = msgspec.json.Decoder(Sent | Ignored | Body | Excused).decode


class Notes:
    """The notes about the latest send of a chord."""

    def __init__(self, values: list[bytes]) -> None:
        lines = (value.partition(b"\n") for value in values if value)
        notes = [(_decode(line), data) for line, _, data in lines]
        self.exist = bool(notes)
        self.sent = next((note for note, _ in notes[::-1] if isinstance(note, Sent)), None)
        notes = [each for each in notes if each[0].send == (self.sent or notes[-1][0]).send]
        self.body = next(((note, data) for note, data in notes if isinstance(note, Body)), None)
        excused = {note.task_id for note, _ in notes if isinstance(note, Excused)}
        self.ignored = [
            note for note, _ in notes if isinstance(note, Ignored) and note.task_id not in excused
        ]


def is_watched(body: Any) -> bool:
    """Return whether a chord's sender has stored a watch. Clients before 0.6.0 do not."""
    return _send_id(body).startswith(WATCHED)


def _send_id(body: Any) -> str:
    options = body.get("options") if isinstance(body, dict) else None
    return str((options or {}).get(SEND_ID))


def watch_prefix(broker_vhost: str) -> str:
    """Return the start of a watch's key. Applications can share results but not their queues."""
    return WATCH_KEY + blake2b(broker_vhost.encode(), digest_size=VHOST_CHARACTERS // 2).hexdigest()


class ChordWatch:
    """Access to the watch of the chord that has the key `chord_key`."""

    def __init__(self, backend: Any, chord_key: str) -> None:
        self._backend, self._app = backend, backend.app
        self.key = backend.watch_prefix + chord_key

    def store(self, body: Any, header: Any, ttl: float) -> None:
        note = Sent(self.key, _send_id(body), ttl, None if header is None else header.as_tuple())
        life = (ttl or KEEP_S) if header is None else self._long_life
        add = methodcaller("chord_part", self.key, note.send, _encode(note), ttl=life)
        self._backend._while_sending(self.key, add)

    @property
    def _long_life(self) -> float:
        return max(LONG_S, float(self._backend._chord_ttl()))

    def renew(self) -> None:
        self._backend.ensured(methodcaller("chord_start", self.key, None, self._long_life))

    def note_ignored(self, body: Any, task_id: str, parts: dict[str, str], cluster: str) -> None:
        """Record an ignored task. This must run in its tenant."""
        send, (content_type, encoding, data) = _send_id(body), self._serialize(body)
        headers = self._tenant_headers(body)
        self._add(Body(self.key, send, headers, content_type, encoding), "", str_to_bytes(data))
        self._add(Ignored(self.key, send, task_id, parts, cluster), (task_id, parts, cluster))

    def excuse(self, note: Ignored) -> None:
        self._add(Excused(self.key, note.send, note.task_id), note.task_id)

    def _add(self, note: Note, name: object, data: bytes = b"") -> None:
        part = blake2b(ascii((type(note), note.send, name)).encode(), digest_size=16).hexdigest()
        value = b"%b\n%b" % (_encode(note), data)
        self._backend.ensured(
            methodcaller("chord_part", self.key, part, value, ttl=self._long_life)
        )

    def _serialize(self, body: Any) -> Any:
        """Serialize the body like a task, whose arguments the result serializer may reject."""
        for serializer in (self._app.conf.task_serializer, "pickle"):
            with suppress(EncodeError):
                return serialization.dumps(body, serializer)
        return serialization.dumps(None, "json")

    def _tenant_headers(self, body: Any) -> dict[str, Any]:
        sender, own = request_with(KEY), body["options"].get("headers") or {}
        headers = {KEY: sender and sender.headers[KEY], **schema_headers(), **own}
        headers[SCOPE] = scope_of_call(self._app, headers)
        names = (KEY, SCOPE, *schema_headers())
        return {name: headers[name] for name in names if headers[name] is not None}

    def read(self) -> Notes:
        return Notes(self._backend.ensured(methodcaller("chord_values", self.key)))

    def body(self, note: Body, data: bytes) -> Any:
        """Return the body's signature. Raises a Kombu error unless the application accepts it."""
        accept = serialization.prepare_accept_content(self._app.conf.accept_content)
        body = serialization.loads(data, note.content_type, note.content_encoding, accept=accept)
        return maybe_signature(body, app=self._app)

    def release(self, body: Any, chord_key: str, part: str, ttl: float) -> None:
        """Delete the watch, and set the time to live of the chord's tombstone, without waiting.

        Both writes repeat a counted part, which changes only the time to live. Unlike
        `chord_start`, that cannot restart a chord that has ended.
        """
        with suppress(RaftMQError):  # a sweep deletes the watch
            results = self._backend.client.results
            results.chord_part_nowait(self.key, _send_id(body), b"", ttl=IMMEDIATELY_S)
            if part and ttl:
                results.chord_part_nowait(chord_key, part, b"", ttl=ttl)

    def delete(self) -> None:
        self._backend.ensured(lambda results: results.chord_start(self.key, None, IMMEDIATELY_S))
