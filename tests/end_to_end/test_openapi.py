"""What a node says of its API is so: schemathesis makes requests of the description.

Some are right by the description and some are wrong. A node has to answer each as it says, refuse
the wrong ones, and never fail.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis.errors import Unsatisfiable

from tests.end_to_end.test_http_programs import done
from tests.support.cluster import Cluster

schemathesis = pytest.importorskip("schemathesis", reason="it is for development, as in `[dev]`")

pytestmark = pytest.mark.long

REQUESTS = 3  #: of each kind, for each path
THERE = {"vhost": "/", "name": "orders", "cache": "prices", "key": "tea"}
"""What the node has, so that not all requests end with 404."""

OTHERS = ("/cluster/", "/security")
"""Not asked to change these: a new node's address would be looked for, and all would have to log
in."""


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Of one node with a queue, messages, a lock and a cached value."""
    with Cluster(tmp_path_factory.mktemp("openapi"), nodes=1) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        done(node, "PUT", "/queues/%2F/orders", {})
        for _ in range(20):
            done(node, "POST", "/tasks", {"task": "pay", "queue": "orders"})
        done(node, "POST", "/locks/%2F/orders/acquire", {"ttl": 600})
        done(node, "PUT", "/caches/%2F/prices/values/tea", {"value": 4})
        yield node.http_url


def answered(case: Any, checks: Any) -> None:
    if isinstance(case.body, dict) and isinstance(case.body.get("wait"), float | int):
        case.body["wait"] = 0
    if "NoFields" in str(case.operation.definition.raw.get("requestBody")):
        # Such a route also accepts `null` and no body at all, which the schema does not say.
        checks = [*checks, schemathesis.checks.negative_data_rejection]
    response = case.call(timeout=60)
    if len(response.request.url) < 8000:  # longer ones do not reach the application
        case.validate_response(response, excluded_checks=checks)


@pytest.mark.parametrize("mode", list(schemathesis.GenerationMode), ids=str)
def test_requests_are_answered_as_the_description_says(url: str, mode: Any) -> None:
    schema = schemathesis.openapi.from_url(f"{url}/openapi.json")
    checks = schemathesis.checks
    # What two fields allow together is more than a schema can say; and without security no login
    # is missing.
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

        with suppress(Unsatisfiable):  # a request without fields cannot be wrong
            ask()
            asked += 1
    assert asked > 25
