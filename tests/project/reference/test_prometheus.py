"""Prometheus accepts the alerting rules, the dashboard's expressions and `/metrics`.

The tests are skipped unless Prometheus is installed (Debian package `prometheus`).
"""

import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.cluster import Cluster, die_with_parent, eventually
from tests.support.ports import free_port

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
TESTS = Path(__file__).with_name("testdata") / "alarms.yml"
DASHBOARD = json.loads((DEPLOY / "monitoring" / "dashboard.json").read_text())
EXPRESSIONS = [
    target["expr"].replace("$job", ".*")
    for panel in DASHBOARD["panels"]
    for target in panel["targets"]
]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not shutil.which("promtool"), reason="promtool is in Debian's package prometheus"
    ),
]


def promtool(*words: object, given: bytes | None = None) -> str:
    """Run `promtool`, assert that it succeeds, and return its output."""
    done = subprocess.run(["promtool", *map(str, words)], input=given, capture_output=True)
    said = (done.stdout + done.stderr).decode()
    assert done.returncode == 0, said
    return said


def test_alerts_fire_on_sample_series() -> None:
    promtool("test", "rules", TESTS)


def beside_the_rules(folder: Path) -> Path:
    """Copy the configuration and the rules into one folder, as in the container."""
    shutil.copy(DEPLOY / "alerts.yml", folder)
    return Path(shutil.copy(DEPLOY / "monitoring" / "prometheus.yml", folder))


def test_sample_configuration_is_valid(tmp_path: Path) -> None:
    said = promtool("check", "config", beside_the_rules(tmp_path))
    assert re.search(r"SUCCESS: \d\d rules found", said)


@pytest.fixture(scope="module")
def node_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster.nodes[0].http_url


def test_node_metrics_pass_promtool_lint(node_url: str) -> None:
    with urllib.request.urlopen(f"{node_url}/metrics") as answer:
        promtool("check", "metrics", given=answer.read())


@pytest.fixture
def prometheus(node_url: str, tmp_path: Path) -> Iterator[str]:
    """Start Prometheus with the sample configuration and short intervals, and yield its API URL."""
    path = beside_the_rules(tmp_path)
    settings = yaml.safe_load(path.read_text())
    settings["global"] |= {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
    (job,) = settings["scrape_configs"]
    job["static_configs"] = [{"targets": [node_url.removeprefix("http://")]}]
    path.write_text(yaml.safe_dump(settings))
    address = f"127.0.0.1:{free_port()}"
    options = (f"--storage.tsdb.path={tmp_path}/data", f"--web.listen-address={address}")
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(
            ["prometheus", f"--config.file={path}", *options],
            stdout=log,
            stderr=log,
            preexec_fn=die_with_parent,
        )
    yield f"http://{address}/api/v1"
    process.kill()
    process.wait()


def asked(url: str, path: str, **query: str) -> Any:
    """Query the Prometheus API, and return `None` if it is not up yet."""
    try:
        with urllib.request.urlopen(f"{url}/{path}?{urllib.parse.urlencode(query)}") as answer:
            return json.load(answer)["data"]
    except OSError:
        return None


def test_prometheus_evaluates_all_alerts_and_panels(prometheus: str) -> None:
    ready = 'raftmq_ready{job="raftmq"} == 1'
    eventually(lambda: (asked(prometheus, "query", query=ready) or {}).get("result"), 30, ready)

    def rules() -> list[Any]:
        (group,) = asked(prometheus, "rules")["groups"]
        return [] if any(rule["health"] == "unknown" for rule in group["rules"]) else group["rules"]

    seen = eventually(rules, 30, "all rules were worked out")
    assert [rule["name"] for rule in seen if rule["health"] != "ok"] == []
    # No alert fires for a new, idle node.
    assert [rule["name"] for rule in seen if rule["state"] == "firing"] == []
    for expression in EXPRESSIONS:
        assert asked(prometheus, "query", query=expression) is not None, expression
