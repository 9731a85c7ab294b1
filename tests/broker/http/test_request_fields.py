"""Tests that every field of an HTTP request either applies or causes a 400, on every route."""

import json
import re
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
import pytest
from aiohttp.test_utils import TestClient

from broker.http.endpoints import Endpoint
from tests.broker.auth_cluster import AuthCluster, secured_cluster
from tests.broker.http.site import ADMIN, FILLED, OPERATIONS, SCHEMAS, TABLE, Site

EMPTY_HAS_MEANING = {"after", "after_domain", "domain"}
"""Query fields for which an empty value is the first page or the default lock domain."""
VALID_VALUES = {"ticket": "t", "level": "info", "settings": {"max-length": 1}, "task_ids": ["t"]}


class Request(NamedTuple):
    route: Endpoint
    query: str = ""
    body: str = ""
    named: str = ""  #: text that the error must contain


@pytest.fixture(scope="module")
def party() -> AuthCluster:
    return secured_cluster()


def send_all(party: AuthCluster, requests: Iterable[Request]) -> list[tuple[Request, int, str]]:
    """Return each request with the status and the text of its response."""
    responses = []

    async def send(client: TestClient) -> None:
        for request in requests:
            path = re.sub(r"{(\w+)[^}]*}", lambda found: FILLED[found[1]], request.route.path)
            async with client.request(
                request.route.method,
                f"{path}?{request.query}",
                data=request.body.encode() or None,
                headers={**ADMIN, "Content-Type": "application/json"},
            ) as response:
                responses.append((request, response.status, await response.text()))

    Site(party).run(send)
    return responses


def assert_rejected(party: AuthCluster, requests: list[Request], *, at_least: int) -> None:
    assert len(requests) >= at_least
    not_rejected = [
        (request.route.name, request.query, request.body, status, text)
        for request, status, text in send_all(party, requests)
        if status != 400 or request.named not in text
    ]
    assert not_rejected == []


def struct_fields(route: Endpoint) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(route.body.type) if route.body and route.body_fields else ()


def minimal_body(route: Endpoint) -> dict[str, Any]:
    numbers = {"token": 1, "concurrency": 1, "on": False}
    return {
        field.encode_name: (VALID_VALUES | numbers).get(field.encode_name, "x")
        for field in struct_fields(route)
        if field.required
    }


@pytest.mark.slow
def test_unknown_query_field_is_rejected(party: AuthCluster) -> None:
    requests = [Request(route, "surprise=1", "", "surprise: unknown query") for route in TABLE]
    assert_rejected(party, requests, at_least=100)


@pytest.mark.slow
def test_body_field_in_the_query_is_rejected(party: AuthCluster) -> None:
    requests = [
        Request(route, f"{name}=1", "{}", f"{name}: unknown query")
        for route in TABLE
        for name in route.body_fields or ()
    ]
    assert_rejected(party, requests, at_least=150)


@pytest.mark.slow
def test_unknown_body_field_is_rejected(party: AuthCluster) -> None:
    # The cluster's limits are the only body with arbitrary keys; the node validates their names.
    assert [route.name for route in TABLE if route.body_fields is None] == ["setLimits"]
    requests = [
        Request(route, "", '{"surprise": 1}', "unknown field `surprise`")
        for route in TABLE
        if route.body_fields is not None
    ]
    assert_rejected(party, requests, at_least=100)


@pytest.mark.parametrize("body", ["prefix=a", "[1]", '"a"', "[" * 5000])
def test_route_that_takes_no_body_rejects_nonempty_body(party: AuthCluster, body: str) -> None:
    requests = [Request(route, "", body, "must be empty") for route in TABLE if not route.body]
    assert_rejected(party, requests, at_least=60)


@pytest.mark.slow
def test_route_that_takes_no_body_accepts_empty_body(party: AuthCluster) -> None:
    routes = [route for route in TABLE if not route.body and route.needs_client]
    requests = [Request(route, "", body) for route in routes for body in ("", "{ }\n", "null")]
    assert {status for _, status, _ in send_all(party, requests)} == {200}


def test_repeated_query_field_is_rejected_unless_it_is_a_list(party: AuthCluster) -> None:
    requests = [
        Request(route, f"{name}=1&{name}=0", "", f"{name} is repeated")
        for route in TABLE
        for name in route.query or ()
        if name not in ("after", "ids")
    ]
    assert_rejected(party, requests, at_least=80)


def test_repeated_body_field_is_rejected(party: AuthCluster) -> None:
    requests = []
    for route in TABLE:
        text_fields = [each.encode_name for each in struct_fields(route) if each.type is str]
        # The body of a backup part has a required object, which `minimal_body` cannot build.
        for name in text_fields if route.name != "getBackupPart" else ():
            rest = json.dumps(minimal_body(route) | {name: "b"})
            requests.append(Request(route, "", f'{{"{name}": "a", {rest[1:]}', "is repeated"))
    purge = next(route for route in TABLE if route.name == "purgeMessages")
    requests.append(Request(purge, "", '{"dry_run": true, "dry\\u005frun": false}', "is repeated"))
    assert_rejected(party, requests, at_least=15)


def test_empty_query_field_is_rejected(party: AuthCluster) -> None:
    requests = [
        Request(route, f"{name}=", "", f"{name} is empty")
        for route in TABLE
        for name in route.query or ()
        if name not in EMPTY_HAS_MEANING and (name, route.method) != ("prefix", "GET")
    ]
    assert_rejected(party, requests, at_least=70)


def test_empty_filter_in_body_is_rejected_by_route_and_openapi_schema(party: AuthCluster) -> None:
    requests = []
    for route in TABLE:
        selects = "dry_run" in (route.body_fields or ())
        for name in route.body_fields or ():
            is_filter = selects and (name in ("ids", "task", "task_id") or "history" in route.path)
            is_flag = name in ("dry_run", "embedded", "start_over", "skip_errbacks")
            if name == "vhost" or (is_filter and not is_flag):
                body = json.dumps(minimal_body(route) | {name: [] if name == "ids" else ""})
                requests.append(Request(route, "", body, f"{name} is empty"))
                schema = SCHEMAS[route.body.type.__name__]["properties"][name]
                assert re.search(r'"min(Length|Items)": 1', json.dumps(schema)), (route.name, name)
    assert_rejected(party, requests, at_least=30)


def test_generated_client_may_send_all_defaults(party: AuthCluster) -> None:
    requests = [
        Request(route, "", msgspec.json.encode(route.body.type(**needed)).decode())
        for route in TABLE
        if route.body and route.body.filters
        for needed in [{"lost": True} if route.name == "dismissTasks" else {}]
    ]
    assert [status for _, status, _ in send_all(party, requests)] == [200] * 8


def test_client_generated_from_the_last_release_may_send_all_defaults(party: AuthCluster) -> None:
    route = next(route for route in TABLE if route.name == "requeueMessages")
    body = {"state": "", "ids": [], "limit": 100, "dry_run": False}
    ((_, status, text),) = send_all(party, [Request(route, "", json.dumps(body))])
    assert status == 200, text


def test_openapi_forbids_unknown_body_fields() -> None:
    open_bodies = []
    for name, operation in OPERATIONS.items():
        if "requestBody" in operation:
            schema = operation["requestBody"]["content"]["application/json"]["schema"]
            schema = SCHEMAS[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
            if schema.get("additionalProperties") is not False:
                open_bodies.append(name)
    assert open_bodies == ["POST /cluster/limits"]


def test_audit_log_omits_fields_that_the_route_does_not_accept(party: AuthCluster) -> None:
    routes = {route.name: route for route in TABLE}
    party.run(40)  # two simulated seconds, because the log keeps only 20 rejections per second
    party.clear_audit()
    send_all(
        party,
        [
            Request(routes["purgeMessages"], "vhost=other&task=x", "{}"),
            Request(routes["deleteQueue"], "if_empty=1", '{"dry_run": true}'),
            Request(routes["clearCache"], "prefix=a"),
        ],
    )
    assert [(each.what, each.outcome[:12]) for each in party.audit] == [
        ({"vhost": "shop", "queue": "pay"}, "refused: 400"),
        ({"vhost": "shop", "name": "pay", "if_empty": "1"}, "refused: 400"),
        ({"vhost": "shop", "cache": "prices", "prefix": "***"}, "done"),
    ]
