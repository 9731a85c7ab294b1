"""Tests of the objects and the instructions in `deploy/kubernetes.yaml`."""

import re
from typing import Any

import yaml

from tests.support.cluster import ROOT

TEXT = (ROOT / "deploy" / "kubernetes.yaml").read_text()


def test_prometheus_example_uses_tls_instead_of_annotations() -> None:
    """Annotations would make Prometheus scrape without TLS or credentials, which is rejected."""
    documents: list[dict[str, Any]] = list(yaml.safe_load_all(TEXT))
    assert not any("prometheus.io" in yaml.safe_dump(each) for each in documents)
    lines = re.findall(r"^#     (scrape_configs:\n(?:#     .*\n)+)", TEXT, re.MULTILINE)
    (job,) = yaml.safe_load(lines[0].replace("#     ", ""))["scrape_configs"]
    services = {each["metadata"]["name"]: each for each in documents if each["kind"] == "Service"}
    (found,) = job["dns_sd_configs"]
    assert services[found["names"][0]]["spec"]["clusterIP"] == "None", "it has each node's address"
    assert job["tls_config"]["server_name"] == "raftmq", "the name that clients verify"


def stateful_set() -> dict[str, Any]:
    return next(each["spec"] for each in yaml.safe_load_all(TEXT) if each["kind"] == "StatefulSet")


def test_nodes_never_share_machine() -> None:
    """A spread constraint is not enough: it allows two of three nodes on one of two machines."""
    pod = stateful_set()["template"]
    rules = pod["spec"]["affinity"]["podAntiAffinity"]
    (term,) = rules["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["topologyKey"] == "kubernetes.io/hostname"
    assert term["labelSelector"]["matchLabels"] == pod["metadata"]["labels"]


def test_store_limit_fits_volume() -> None:
    nodes = stateful_set()
    size = nodes["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"]
    env = nodes["template"]["spec"]["containers"][0]["env"]
    (limit,) = (each["value"] for each in env if each["name"] == "RAFTMQ_STORE_BYTES_MAX")
    assert int(limit) == (int(size.removesuffix("Gi")) << 30) * 9 // 10
