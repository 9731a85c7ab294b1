"""The *watch* of an open chord, which stores what a worker needs to finish it without its parts.

A watched chord does not expire. Its sender stores the watch, the worker that ends the chord deletes
it, and `abandoned_chords.py` handles the watches that remain.

A watch is itself a chord that never completes, because a shard can list only those. Each send of
the chord adds one part, which is a line of JSON followed by the serialized body.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

import msgspec
from celery import maybe_signature
from kombu import serialization
from kombu.exceptions import EncodeError
from kombu.utils.encoding import str_to_bytes

from broker.errors import RaftMQError
from broker.task_model.chord_keys import KEY_FIELD, WATCH_KEY
from broker.task_model.tenants import SCOPE
from broker.wire.keys import KEY
from broker.wire.plain_values import plain
from kombu_transport.publishing.chord_sends import SEND_ID, WATCHED
from kombu_transport.runtime.tenants import request_with, schema_headers, scope_of_call

IMMEDIATELY_S: Final = 0.001
"""The time to live that deletes a chord. Ending it would leave a tombstone."""
VHOST_CHARACTERS: Final = 12


class Watch(msgspec.Struct, frozen=True, kw_only=True):
    """The line of JSON. Its key comes first, because nodes search only the start of a part."""

    key: str = msgspec.field(name=KEY_FIELD)
    ttl: float  #: the sender's `result_chord_expires`
    headers: dict[str, Any]  #: those that select the tenant of the errbacks
    header: Any  #: `GroupResult.as_tuple()` if the header contains groups, otherwise None
    content_type: str
    content_encoding: str


_encode: Final = msgspec.json.Encoder(enc_hook=lambda value: str(plain(value))).encode
_decode: Final = msgspec.json.Decoder(Watch).decode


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
        self.key = watch_prefix(backend.broker_vhost or "") + chord_key

    def store(self, body: Any, header: Any, ttl: float) -> None:
        content_type, encoding, data = self._serialize(body)
        watch = Watch(
            key=self.key,
            ttl=ttl,
            headers=self._tenant_headers(body),
            header=None if header is None else header.as_tuple(),
            content_type=content_type,
            content_encoding=encoding,
        )
        part, value = _send_id(body), b"%b\n%b" % (_encode(watch), str_to_bytes(data))
        self._backend._while_sending(
            self.key, lambda results: results.chord_part(self.key, part, value)
        )

    def _serialize(self, body: Any) -> Any:
        """Serialize the body like a task, whose arguments the result serializer may reject."""
        for serializer in (self._app.conf.task_serializer, "pickle"):
            with suppress(EncodeError):
                return serialization.dumps(body, serializer)
        return serialization.dumps(None, "json")

    def _tenant_headers(self, body: Any) -> dict[str, Any]:
        sender, own = request_with(KEY), body.options.get("headers") or {}
        headers = {KEY: sender and sender.headers[KEY], **schema_headers(), **own}
        headers[SCOPE] = scope_of_call(self._app, headers)
        names = (KEY, SCOPE, *schema_headers())
        return {name: headers[name] for name in names if headers[name] is not None}

    def read(self) -> tuple[Watch, bytes] | None:
        """Return the watch of the chord's latest send and its serialized body, if it has one."""
        values = self._backend.ensured(lambda results: results.chord_values(self.key))
        line, _, data = (values or [b""])[-1].partition(b"\n")
        return (_decode(line), data) if line else None

    def body(self, watch: Watch, data: bytes) -> Any:
        """Return the body's signature. Raises a Kombu error unless the application accepts it."""
        accept = serialization.prepare_accept_content(self._app.conf.accept_content)
        body = serialization.loads(data, watch.content_type, watch.content_encoding, accept=accept)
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
