"""Sends requests to the HTTP API of real nodes."""

import json
import urllib.error
import urllib.request
from base64 import b64encode
from typing import Any

from broker.client import Client
from tests.support.certificates import PASSWORD
from tests.support.cluster import Cluster, ClusterNode

LIMIT_S = 30.0
WAIT_S = 30.0


def call(node: ClusterNode, method: str, path: str, body: object = None) -> tuple[int, Any]:
    """Send a JSON request and return the status and the decoded response."""
    data = None if body is None else json.dumps(body).encode()
    headers = {} if body is None else {"Content-Type": "application/json"}
    request = urllib.request.Request(node.http_url + path, data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=LIMIT_S) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def done(node: ClusterNode, method: str, path: str, body: object = None) -> Any:
    status, answer = call(node, method, path, body)
    assert status == 200, answer
    return answer


def basic(user: str, password: str = "right") -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}


ADMIN = basic("admin", PASSWORD)


def client_of(cluster: Cluster, vhost: str = "") -> Client:
    nodes = ",".join(node.address for node in cluster.nodes)
    return Client(f"raftmq://admin:{PASSWORD}@{nodes}/{vhost}")


def ask(
    node: ClusterNode, path: str, headers: dict[str, str], method: str = "GET", body: Any = None
) -> tuple[int, Any, str]:
    """Send a request and return (status, decoded body, cookie)."""
    data = None if method == "GET" else json.dumps(body or {}).encode()
    headers = headers | {"Content-Type": "application/json"}
    request = urllib.request.Request(node.http_url + path, data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=WAIT_S) as answer:
            text, status, told = answer.read(), answer.status, answer.headers
    except urllib.error.HTTPError as error:
        text, status, told = error.read(), error.code, error.headers
    cookie = (told.get("Set-Cookie") or "").partition(";")[0]
    return status, json.loads(text) if text[:1] in b"{[" else text.decode(), cookie
