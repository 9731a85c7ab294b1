"""Helpers that query a cluster through the CLI, the HTTP API and its metrics."""

import json
import urllib.error
import urllib.request
from typing import Any
from urllib.parse import quote

from tests.support import commands
from tests.support.cluster import Cluster, ClusterNode

LIMIT_S = 20.0


def raftmq(
    cluster: Cluster, *words: object, code: int = 0, text: bool = False, vhost: str = "/"
) -> Any:
    """Run a command. Return its JSON output or, with `text`, its stdout and stderr."""
    url = cluster.url.removesuffix("/") + quote(vhost, safe="")
    result = commands.raftmq(
        *words,
        *([] if text else ["--json"]),
        cwd=cluster.directory,
        timeout_s=LIMIT_S,
        RAFTMQ_URL=url,
    )
    assert result.returncode == code, (result.stdout, result.stderr)
    return result.stdout + result.stderr if text else json.loads(result.stdout)


def http(node: ClusterNode, path: str, method: str = "GET") -> tuple[int, str, str]:
    """Send a request and return (status, content type, body)."""
    request = urllib.request.Request(node.http_url + path, method=method)
    try:
        with urllib.request.urlopen(request, timeout=LIMIT_S) as answer:
            return answer.status, answer.headers.get_content_type(), answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.headers.get_content_type(), error.read().decode()


def read(node: ClusterNode, path: str, method: str = "GET", status: int = 200) -> Any:
    """Send a request, check its status and return the decoded JSON response."""
    code, kind, text = http(node, path, method)
    assert (code, kind) == (status, "application/json"), text
    return json.loads(text)


def total(cluster: Cluster, series: str, **labels: str) -> float:
    """Return the sum of a metric over all responsive nodes."""
    found = 0.0
    wanted = {f'{key}="{value}"' for key, value in labels.items()}
    for node in cluster.responsive:
        for line in node.http("/metrics")[1].decode().splitlines():
            bare, _, inside = line.rpartition(" ")[0].partition("{")
            if bare == series and wanted <= set(inside.rstrip("}").split(",")):
                found += float(line.rpartition(" ")[2])
    return found
