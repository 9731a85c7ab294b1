"""Generates HTTP routes from actions, the operations that the CLI and the HTTP API share.

Each field of an action becomes a path parameter, a query parameter or a field of the request body.
"""

from collections.abc import Callable
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import msgspec
from aiohttp import web

from broker.actions.action import Action, ReadAction
from broker.actions.fields import check_lengths, split_annotation
from broker.actions.nodes import LeaderChange, NodeAction, NodeChange, ReplicaChange
from broker.http.client_pool import UserClient
from broker.http.endpoints import (
    BOOLEAN,
    CURSOR,
    ID_MAX,
    IDS,
    TEXT,
    TEXT_OR_EMPTY,
    Body,
    Endpoint,
    Field,
    number,
    word,
)
from broker.http.node_handlers import NodeHandlers
from broker.http.responses import or_not_found
from broker.http.shared_responses import SharedResponses

_IN_QUERY: Final[dict[Any, Field]] = {str: TEXT, bool: BOOLEAN, tuple[int, ...]: IDS}
_MAY_BE_EMPTY: Final = {"domain": TEXT_OR_EMPTY, "after": CURSOR}
"""Query parameters that may be empty, which selects the default lock domain or the first page."""
_NUMBER: Final = number(ID_MAX)
_NODE: Final = Body(NodeChange, "send a node name")
_LEADER: Final = Body(LeaderChange, "send `node` and, for a transfer, `shards`")
_REPLICAS: Final = Body(ReplicaChange, "send `replicas`")


def endpoint(
    action: type[Action], after: Callable[..., Any], answer: Callable[..., Any] | None = None
) -> Endpoint:
    """Build the endpoint that executes an action.

    Args:
        action: The action class.
        after: Decorator applied to the default handler of an action that changes state.
        answer: Handler to use instead of the action's `act`, for example one that needs no
            thread.
    """
    told, path = msgspec.structs.fields(action), action.path
    in_path = [each for each in told if f"{{{each.name}}}" in path]
    sent = [
        each
        for each in told
        if each not in in_path and not split_annotation(each.type).in_command.is_only_command
    ]
    numbers = [each.name for each in in_path if split_annotation(each.type).kind is int]
    for name in numbers:
        path = path.replace(f"{{{name}}}", rf"{{{name}:\d+}}")
    names = {each.encode_name: each.name for each in told}
    labels = {each.name: each.encode_name for each in told}
    shared_s = action.shared_s if issubclass(action, ReadAction) else 0.0
    shared = SharedResponses(shared_s) if shared_s else None

    def act(client: UserClient, body: msgspec.Struct | None = None, **given: Any) -> Any:
        given = {names.get(name, name): value for name, value in given.items()}
        given |= {name: _NUMBER.read(name, given[name]) for name in numbers}
        given |= {} if body is None else msgspec.structs.asdict(body)
        check_lengths(action, given, labels)
        wanted = action(**given)
        if shared is not None:
            question = client.address.vhost, client.asker.reader, msgspec.json.encode(wanted)
            return shared.get(question, lambda: msgspec.json.encode(wanted.act(client)))
        done = wanted.act(client)
        if done is None and isinstance(wanted, ReadAction):
            return or_not_found(done, wanted.missing(client))
        return done

    query: dict[str, Field] = {}
    body = None
    if action.asks_for_vhost:
        query["vhost"] = TEXT
    if action.method in ("GET", "DELETE"):
        query |= {each.encode_name: _query_field(each) for each in sent}
    elif sent:
        body = Body(
            _body_type(action, sent),
            needed=_required_fields_hint(sent),
            is_large=any(_is_unbounded(each) for each in sent),
            filters=action.filter_fields,
            is_secret=action.is_secret,
        )
    answer = answer or (act if issubclass(action, ReadAction) else after(act))
    return Endpoint(
        action.method,
        path,
        action.operation_id(),
        action.role,
        answer,
        query or None,
        body,
        view=_response_type(action),
        is_summary=issubclass(action, ReadAction) and action.is_summary,
        about=action.help(),
    )


def _is_unbounded(field: msgspec.structs.FieldInfo) -> bool:
    """Return whether a field is a list or a table, which a command takes at any size."""
    kind = split_annotation(field.type).kind
    return any(get_origin(each) in (tuple, list, dict) for each in (kind, *get_args(kind)))


def _query_field(field: msgspec.structs.FieldInfo) -> Field:
    kind, meta, _ = split_annotation(field.type)
    if kind is int:
        return number(int(meta.le or ID_MAX), int(meta.ge or 0))
    if get_origin(kind) is Literal:
        return word(*get_args(kind))
    return _MAY_BE_EMPTY.get(field.name) or _IN_QUERY[kind]


def node_endpoint(action: type[NodeAction], node: NodeHandlers) -> Endpoint:
    """Build the endpoint for a membership or leadership action."""
    by_type: dict[type, tuple[Body, Callable[..., Any]]] = {
        NodeChange: (_NODE, node.change_members),
        LeaderChange: (_LEADER, node.change_leaders),
        ReplicaChange: (_REPLICAS, node.change_replicas),
    }
    expected, change = by_type[get_type_hints(action.request)["return"]]

    async def answer(request: web.Request, body: Any) -> object:
        return await change(request, body, kind=action.verb())

    return Endpoint(
        action.method,
        action.path,
        action.operation_id(),
        action.role,
        answer,
        body=expected,
        about=action.help(),
    )


def _response_type(action: type[Action]) -> Any:
    """Return the response type of an action. None is excluded because it results in a 404."""
    view = get_type_hints(action.act)["return"]
    return next((kind for kind in get_args(view) if NoneType in get_args(view)), view)


def _body_type(action: type[Action], fields: list[msgspec.structs.FieldInfo]) -> type:
    """Build the request body type of an action, with required fields first."""
    made = msgspec.defstruct(
        action.body_name or action.__name__,
        [
            (each.name, each.type) if each.required else (each.name, each.type, _default(each))
            for each in sorted(fields, key=lambda each: not each.required)
        ],
        rename={each.name: each.encode_name for each in fields},
        frozen=True,
        forbid_unknown_fields=True,
    )
    made.__doc__ = action.help().partition("\n")[0]
    return made


def _default(field: msgspec.structs.FieldInfo) -> Any:
    if field.default_factory is not msgspec.NODEFAULT:
        return msgspec.field(default_factory=field.default_factory)
    return field.default


def _required_fields_hint(fields: list[msgspec.structs.FieldInfo]) -> str:
    """Return an error hint that lists the required fields, or "" if there are none."""
    names = [each.name for each in fields if each.required]
    return f"send {' and '.join(names)}" if names else ""
