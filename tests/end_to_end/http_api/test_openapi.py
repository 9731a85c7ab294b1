"""Tests that a node conforms to its OpenAPI description, using schemathesis.

It generates both valid and invalid requests. The node must respond to each as described, reject the
invalid ones and never return a server error.
"""

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis.errors import Unsatisfiable

from tests.end_to_end.http_calls import done
from tests.support.cluster import Cluster

schemathesis = pytest.importorskip("schemathesis", reason="requires the `dev` group")

pytestmark = pytest.mark.long

REQUESTS = 3  #: per generation mode and operation
THERE = {"vhost": "/", "name": "orders", "cache": "prices", "key": "tea"}
"""Path parameters that name existing objects, so that not every request gets a 404."""

OTHERS = ("/cluster/", "/security", "/webhooks")
"""Read-only paths for this test. Adding a node or a webhook would make the cluster contact a
generated address, and enabling security would require logins.
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The HTTP URL of a node with a queue, messages, a lock and a cached value."""
    with Cluster(tmp_path_factory.mktemp("openapi"), nodes=1) as cluster:
        cluster.wait_settled()
        (node,) = cluster.nodes
        done(node, "PUT", "/queues/%2F/orders", {})
        for _ in range(20):
            done(node, "POST", "/tasks", {"task": "pay", "queue": "orders"})
        done(node, "POST", "/locks/%2F/orders/acquire", {"ttl": 600})
        done(node, "PUT", "/caches/%2F/prices/values/tea", {"value": 4})
        yield node.http_url


def answered(case: Any, checks: Any) -> None:
    if isinstance(case.body, dict) and isinstance(case.body.get("wait"), float | int):
        if case.body["wait"] > 0:  # which may have been the request's only invalid value
            checks = [*checks, schemathesis.checks.negative_data_rejection]
        case.body["wait"] = min(case.body["wait"], 0)
    if "NoFields" in str(case.operation.definition.raw.get("requestBody")):
        # These routes also accept `null` or no body, which the schema does not express.
        checks = [*checks, schemathesis.checks.negative_data_rejection]
    if isinstance(case.body, dict) and len(case.body) > 1 and "" in case.body.values():
        # A request with every field may leave filters empty, as generated clients do.
        checks = [*checks, schemathesis.checks.negative_data_rejection]
    response = case.call(timeout=60)
    if len(response.request.url) < 8000:  # longer ones do not reach the application
        case.validate_response(response, excluded_checks=checks)


@pytest.mark.parametrize("mode", list(schemathesis.GenerationMode), ids=str)
def test_responses_conform_to_openapi_description(url: str, mode: Any) -> None:
    schema = schemathesis.openapi.from_url(f"{url}/openapi.json")
    checks = schemathesis.checks
    # A schema cannot express constraints between fields, and with security off no request needs
    # authentication.
    excluded = [checks.positive_data_acceptance, checks.ignored_auth]
    asked = 0
    for result in schema.get_all_operations():
        operation = result.ok()
        if operation.path.startswith(OTHERS) and operation.method != "get":
            continue
        there = {p: v for p, v in THERE.items() if f"{{{p}}}" in operation.path}
        cases = operation.as_strategy(mode, path_parameters=there or None)

        @settings(
            max_examples=REQUESTS,
            deadline=None,
            derandomize=True,
            database=None,
            suppress_health_check=list(HealthCheck),
        )
        @given(cases)
        def ask(case: Any) -> None:
            answered(case, excluded)

        with suppress(Unsatisfiable):  # a request without fields has no invalid form
            ask()
            asked += 1
    assert asked > 25
