"""One path of the HTTP API: who may ask, which fields a request has, and how it is answered.

One answer for many is compressed once: the last ones are remembered by their hash.

    request --> the role --> query and body, by their types --> the answer --> JSON
                                                                compressed, with an ETag

The types are also what `GET /openapi.json` says, so the document and the checks are the same.

Every field of a request either applies or causes a 400. `Endpoint.handler` enforces this for all
routes: it rejects unknown fields, repeated fields with different values, empty filters, and a body
with fields on a route that reads none.
"""

from __future__ import annotations

import asyncio
import gzip
import re
import threading
from codecs import BOM_UTF8
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Mapping
from hashlib import blake2b
from inspect import getdoc, iscoroutinefunction, signature
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec
from aiohttp import web

from broker.http import access
from broker.http.answers import BadRequest, response
from broker.http.body_checks import check_fields, empty_field
from broker.http.page_clients import WebClients
from broker.system.text_files import as_utf_8
from broker.wire.access import EVERYWHERE, NODE, Role
from broker.wire.booleans import parse_boolean
from broker.wire.nesting import IS_UNLIMITED, refuse_deep_json
from broker.wire.status import excerpt

LEAST_BYTES: Final = 1400
"""What fits into one packet is not compressed."""
LARGE_BYTES: Final = 16 << 10
"""From this size on an answer is compressed outside of the node's loop."""
REMEMBERED: Final = 8
REMEMBERED_BYTES_MAX: Final = 1 << 20
LEVEL: Final = 1
"""Others take much longer and save little."""

_compressed: OrderedDict[str, bytes] = OrderedDict()
_lock = threading.Lock()


def compressed(answer: web.Response, asked: Mapping[str, str]) -> web.Response:
    """Return the answer to a GET with these headers as it is to be sent. Any thread may call it."""
    body = answer.body
    if answer.status != 200 or not isinstance(body, bytes) or "ETag" in answer.headers:
        return answer
    tag = blake2b(body, digest_size=12).hexdigest()
    headers = {"ETag": f'W/"{tag}"', "Vary": "Accept-Encoding"}
    known = [each.strip() for each in asked.get("If-None-Match", "").split(",")]
    if headers["ETag"] in known or "*" in known:
        return web.Response(status=304, headers=headers)
    answer.headers.update(headers)
    if len(body) >= LEAST_BYTES and "gzip" in asked.get("Accept-Encoding", "").lower():
        answer.headers["Content-Encoding"] = "gzip"
        answer.body = _gzipped(tag, body)
    return answer


def _gzipped(tag: str, body: bytes) -> bytes:
    """Return the compressed body. Simultaneous requests for the same large one share the work."""
    if len(body) < LARGE_BYTES:
        return gzip.compress(body, LEVEL, mtime=0)
    with _lock:
        made = _compressed.pop(tag, None)
        if made is None:
            made = gzip.compress(body, LEVEL, mtime=0)
        if len(made) <= REMEMBERED_BYTES_MAX:
            _compressed[tag] = made
            if len(_compressed) > REMEMBERED:
                _compressed.popitem(last=False)
        return made


ID_MAX: Final = (1 << 64) - 1
TOKEN_MAX: Final = (1 << 63) - 1


OPEN: Final = None
"""In place of a role: nobody has to log in."""
USER, MONITOR, APP, OPERATOR, ADMIN = Role
"""The least roles; `USER` is for all who have logged in."""


class Field(NamedTuple):
    """A field of a query."""

    type: Any  #: as msgspec describes types
    read: Callable[[str, str], Any]  #: (its name, its text) -> its value; None: as if not given
    read_all: Callable[[str, list[str]], Any] | None = None
    """Of a list, in place of `read`: it may be given several times, once for each item."""
    may_be_empty: bool = False  #: an empty value has a meaning, such as the first page

    def value_of(self, name: str, texts: list[str]) -> Any:
        """Return the value that a request gives. texts: each time that it has the field."""
        if "" in texts and not self.may_be_empty:
            raise empty_field(name)
        if self.read_all:
            return self.read_all(name, texts)
        if len(set(texts)) > 1:
            raise BadRequest(f"{name} is repeated with different values: send one")
        return self.read(name, texts[0])


BODY_BYTES_MAX: Final = 64 << 10
LARGE_BODY_BYTES_MAX: Final = 8 << 20
"""For messages, tasks and cached values."""
GONE_S: Final = 1.0
"""How often a request that waits looks whether its sender is still there."""
DECODED_BYTES_MAX: Final = 64 << 10
"""A larger body is decoded outside of the node's loop."""


class Body(NamedTuple):
    """The JSON that a request has."""

    type: Any
    needed: str = ""  #: what the error says to send; "": a request without a body means `{}`
    bytes_max: int = BODY_BYTES_MAX
    shown: Any = None  #: the type for documents, if `type` leaves checks to others
    rule: str = ""  #: what holds for several fields together, for people
    is_secret: bool = False  #: it may have a password, and must not cross the network in clear text
    filters: tuple[str, ...] = ()  #: fields that would select everything if they were empty

    @property
    def non_empty(self) -> tuple[str, ...]:
        """The fields that must be omitted rather than sent as `""` or `[]`."""
        return (*self.filters, "vhost") if hasattr(self.type, "vhost") else self.filters


class NoFields(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An empty object, `{}`.

    A change is sent as JSON even if it has no fields, because a form on any website could send
    other requests.
    """


class Endpoint(NamedTuple):
    """A path, and what answers it.

    role: the least role of a user who may ask for it. `OPEN`: everybody may, without a login.

    answer: gets the fields of the path, the query and the body (as `body`) by name, and something
    before them. A function is called in a thread, and gets a client. A coroutine function gets a
    client if its first parameter is called so. Otherwise it gets the request, and is about the node
    itself.
    """

    method: str
    path: str
    name: str  #: in generated clients, as in `sendTask`: programs use it, so it never changes
    role: Role | None
    answer: Callable[..., Any]
    query: Mapping[str, Field] | None = None  #: None: the query has no fields
    body: Body | None = None  #: None: the body has no fields
    view: Any = None  #: the type of the answer, if the function that gives it does not say so
    about: str = ""  #: for people; "": the first paragraph of the docstring of what answers
    is_summary: bool = False
    """The answer has names and numbers of messages that the user himself may not see."""

    @property
    def function(self) -> Callable[..., Any]:
        """Return what answers, without what is wrapped around it."""
        function = self.answer
        while inner := getattr(function, "__wrapped__", None) or getattr(function, "func", None):
            function = inner
        return function

    @property
    def text(self) -> str:
        """Return what the path is for, in one paragraph."""
        about = self.about or getdoc(self.function) or ""
        return " ".join(about.partition("\n\n")[0].split())

    @property
    def awaits_client(self) -> bool:
        """Whether the answer is a coroutine that uses a client."""
        return iscoroutinefunction(self.answer) and "client" in signature(self.answer).parameters

    @property
    def asks_cluster(self) -> bool:
        """Whether a client of the cluster is needed to answer."""
        return self.awaits_client or not iscoroutinefunction(self.answer)

    @property
    def is_about_nodes(self) -> bool:
        """Whether the role is needed in all virtual hosts: the node answers by itself."""
        return bool(self.role) and not self.asks_cluster

    @property
    def names_vhost(self) -> bool:
        """Whether a request says which virtual host it is about. Otherwise the answer has all that
        the user may see."""
        body = self.body.type if self.body is not None else None
        return "{vhost}" in self.path or "vhost" in (self.query or ()) or hasattr(body, "vhost")

    @property
    def body_fields(self) -> tuple[str, ...] | None:
        """The names of the body's fields, or None if the body is an object with arbitrary keys."""
        if self.body is None:
            return ()
        return getattr(self.body.type, "__struct_encode_fields__", None)

    def handler(self, clients: WebClients | None) -> Callable[[web.Request], Any]:
        """What answers requests in the application."""
        awaits_client, asks_cluster = self.awaits_client, self.asks_cluster
        in_body = self.body is not None and hasattr(self.body.type, "vhost")

        async def handle(request: web.Request) -> web.Response:
            if self.role and not asks_cluster:
                access.permit(request, self.role, EVERYWHERE)
            given = {**request.match_info, **self._parse_query(request)}
            if clients is None or not asks_cluster:
                given |= await self._parse_body(request)
                return await self._sent(request, response(await self.answer(request, **given)))
            role, asker = self.role or USER, access.asker_of_request()
            vhost = given.pop("vhost", None) or "/"
            if not self.names_vhost:
                vhost = asker.place_for(role)
            if not in_body:
                access.permit(request, role, vhost)
            given |= await self._parse_body(request)
            if in_body:
                vhost = given["body"].vhost
                access.permit(request, role, vhost)
            if self.is_summary and asker.role(vhost) < APP:
                asker = asker._replace(reader=NODE)
            if awaits_client:
                answer = clients.await_answer(
                    vhost, lambda client: self.answer(client, **given), asker
                )
                return await self._sent(request, await _while_asked(request, answer))

            def look(client: Any) -> web.Response:
                answer = response(self.answer(client, **given))
                return compressed(answer, request.headers) if request.method == "GET" else answer

            return await clients.answer(vhost, look, asker)

        return handle

    async def _sent(self, request: web.Request, answer: web.Response) -> web.Response:
        """Make an answer economical, in a thread if that takes long."""
        body = answer.body
        if request.method != "GET" or not isinstance(body, bytes):
            return answer
        if len(body) < LARGE_BYTES:
            return compressed(answer, request.headers)
        return await asyncio.to_thread(compressed, answer, request.headers)

    def _parse_query(self, request: web.Request) -> dict[str, Any]:
        """Return the fields of the query as arguments for `answer`."""
        fields = self.query or {}
        for name in request.query:
            if name not in fields:
                raise BadRequest(f"{excerpt(name)}: unknown query field; {self._usage()}")
        given = {
            name: field.value_of(name, request.query.getall(name))
            for name, field in fields.items()
            if name in request.query
        }
        return {name: value for name, value in given.items() if value is not None}

    async def _parse_body(self, request: web.Request) -> dict[str, Any]:
        """Return the body as an argument for `answer`, or no arguments if the route reads none."""
        if self.body is not None:
            return {"body": await _read(self.body, request)}
        if request.body_exists:
            try:
                # Many clients send `{}` or `null` with every request.
                data = _normalize(await request.read()).strip() or b"{}"
                msgspec.json.decode(data, type=NoFields | None)
            except (msgspec.DecodeError, UnicodeError, RecursionError) as fault:
                why = excerpt(str(fault), 128)
                raise BadRequest(f"body: must be empty ({why}); {self._usage()}") from fault
        return {}

    def _usage(self) -> str:
        """Return which fields the route accepts and where, for error messages."""
        in_body = ("its fields",) if self.body_fields is None else self.body_fields
        places = (("query", tuple(self.query or ())), ("JSON body", in_body))
        accepted = [f"{', '.join(names)} in the {place}" for place, names in places if names]
        return f"this route accepts {' and '.join(accepted) or 'no fields'}"


async def _while_asked(
    request: web.Request, answer: Coroutine[Any, Any, web.Response]
) -> web.Response:
    """Await an answer, and cancel it if nobody waits for it any more."""
    task = asyncio.create_task(answer)
    try:
        while not task.done():
            await asyncio.wait((task,), timeout=GONE_S)
            if request.transport is None or request.transport.is_closing():
                task.cancel()
        return task.result()
    finally:
        task.cancel()


async def _read(body: Body, request: web.Request) -> Any:
    if body.is_secret:
        access.refuse_clear_text(request)
    if body.bytes_max > BODY_BYTES_MAX:
        request = request.clone(client_max_size=body.bytes_max)
    data = await request.read()
    if len(data) > DECODED_BYTES_MAX:
        return await asyncio.to_thread(_decoded, body, data)
    return _decoded(body, data)


def _normalize(data: bytes) -> bytes:
    """Return a body in UTF-8, without the byte order mark that editors on Windows write."""
    data = as_utf_8(data.removeprefix(BOM_UTF8))
    if IS_UNLIMITED:
        refuse_deep_json(data)
    return data


def _decoded(body: Body, data: bytes) -> Any:
    try:
        data = _normalize(data) or (b"" if body.needed else b"{}")
        value = msgspec.json.decode(data, type=body.type)
        check_fields(data, value, body.non_empty)
        return value
    except UnicodeError as fault:
        raise BadRequest("body: not valid UTF-8") from fault
    except msgspec.DecodeError as fault:
        # Name the field that msgspec complains of, as far as it says.
        found = re.search(r"\$\.([a-z_]+)|field `([a-z_]+)`", str(fault))
        name = found[1] or found[2] if found else "body"
        raise BadRequest(f"{body.needed or name}: {fault}") from fault
    except RecursionError as fault:
        raise BadRequest("body: its lists and objects are nested too deeply") from fault


# --- fields of queries --------------------------------------------------------------------


def number(most: int, least: int = 0) -> Field:
    def read(name: str, text: str) -> int:
        is_number = text.isascii() and text.isdigit() and len(text) <= 20
        if not is_number or not least <= int(text) <= most:
            raise BadRequest(f"{name} '{text}' is no number from {least} to {most}")
        return int(text)

    return Field(Annotated[int, msgspec.Meta(ge=least, le=most)], read)


def word(*words: str) -> Field:
    def read(name: str, text: str) -> str:
        if text not in words:
            raise BadRequest(f"{name} '{text}' is none of {', '.join(words)}")
        return text

    return Field(Literal[words], read)


def text(pattern: str, meant: str) -> Field:
    """A text of this form. meant: what the error says to send."""

    def read(name: str, given: str) -> str:
        if not re.search(pattern, given):
            raise BadRequest(f"{name}: {meant}")
        return given

    return Field(Annotated[str, msgspec.Meta(pattern=pattern)], read)


def read_ids(name: str, text: str) -> list[int] | None:
    return [number(ID_MAX).read(name, part) for part in text.split(",")] if text else None


def read_all_ids(name: str, texts: list[str]) -> list[int] | None:
    return read_ids(name, ",".join(texts))


def read_seconds(name: str, text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value < 1e12:
        raise BadRequest(f"{name} '{text}' is no number of seconds")
    return value


def read_yes(name: str, text: str) -> bool:
    value = parse_boolean(text)
    if value is None:
        raise BadRequest(f"{name} '{excerpt(text)}' is not a boolean: send true or false")
    return value


TEXT: Final = Field(Annotated[str, msgspec.Meta(min_length=1)], lambda _, text: text)
TEXT_OR_EMPTY: Final = Field(str, TEXT.read, may_be_empty=True)
TEXTS: Final = Field(list[str], lambda _, text: [text], lambda _, texts: texts, may_be_empty=True)
IDS: Final = Field(list[int], read_ids, read_all_ids)
CURSOR: Final = IDS._replace(may_be_empty=True)
SECONDS: Final = Field(Annotated[float, msgspec.Meta(ge=0, le=1e12)], read_seconds)
YES: Final = Field(bool, read_yes)
