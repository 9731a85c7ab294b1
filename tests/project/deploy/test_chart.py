"""Tests of `deploy/chart`, rendered with Helm.

HELM is a colon-separated list of the Helm executables to test. The default is `helm` on the path.
"""

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import ROOT, Cluster, python_environment
from tests.support.commands import run

pytestmark = pytest.mark.long

CHART = ROOT / "deploy" / "chart"
Objects = dict[tuple[str, str], dict[str, Any]]
USERS = """
users:
  shop: {secret: shop-password, vhost: shop}
  prometheus: {secret: prometheus-user, vhost: "*", role: monitor}
"""
BACKUP = "backup: {schedule: '@daily', claim: backups}"
PLACEMENT = """
nodeSelector: {disk: ssd}
tolerations: [{key: dedicated, operator: Equal, value: mq, effect: NoSchedule}]
podAnnotations: {example.com/scrape: "false"}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: Exists}]}]
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: database}}}
"""
ADDED_LATER = """{
  antiAffinity: ~, affinity: ~, nodeSelector: ~, tolerations: ~, podAnnotations: ~,
  replicationFactor: ~, backup: ~, restore: ~, repair: ~, hookTimeoutSeconds: ~
}"""
"""Unsets the values that are missing after `helm upgrade --reuse-values` from an older chart."""
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
ONE_PER_MACHINE = {
    "topologyKey": "kubernetes.io/hostname",
    "labelSelector": {"matchLabels": {"app": "raftmq"}},
}


def objects(text: str) -> Objects:
    """Parse YAML documents and return the Kubernetes objects by kind and name."""
    found = [each for each in yaml.safe_load_all(text) if each]
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


@pytest.fixture(scope="module", params=os.environ.get("HELM", "helm").split(":"))
def helm(request: pytest.FixtureRequest) -> Path:
    if found := shutil.which(request.param):
        return Path(found)
    assert "HELM" not in os.environ, f"{request.param} was not found"
    pytest.skip("needs Helm")


def render(helm: Path, values: str = "", release: str = "raftmq", *options: str) -> Objects:
    done = subprocess.run(
        [helm, "template", release, CHART, "--values", "-", *options],
        input=values,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return objects(done.stdout)


def pod_of(rendered: Objects) -> dict[str, Any]:
    """Return the spec of the nodes' pods."""
    return dict(rendered["StatefulSet", "raftmq"]["spec"]["template"]["spec"])


def settings_of(rendered: Objects) -> dict[str, str | None]:
    """Return a node's environment, asserting unique names because Helm 4 rejects duplicates."""
    env = pod_of(rendered)["containers"][0]["env"]
    settings = {each["name"]: each.get("value") for each in env}
    assert len(settings) == len(env)
    return rendered["ConfigMap", "raftmq-nodes"]["data"] | settings


@pytest.mark.parametrize("values", ["", ADDED_LATER], ids=["defaults", "reused values"])
def test_chart_with_default_values_matches_kubernetes_manifest(helm: Path, values: str) -> None:
    manifest = objects((ROOT / "deploy" / "kubernetes.yaml").read_text())
    rendered = render(helm, values, "raftmq", "--no-hooks")
    for each in (manifest, rendered):
        pod_of(each)["containers"][0]["env"].sort(key=lambda variable: variable["name"])
    assert rendered == manifest


@pytest.mark.parametrize("values", ["nodes: 1", "{nodes: 5, replicationFactor: 5}", BACKUP, USERS])
def test_values_that_need_no_restart_leave_pod_template_unchanged(helm, values):
    assert pod_of(render(helm, values)) == pod_of(render(helm))


@pytest.mark.parametrize(("nodes", "factor"), [(3, 3), (5, 5), (7, 5)])
def test_replication_factor_is_limited_to_number_of_nodes(helm, nodes, factor):
    job = render(helm, f"{{nodes: {nodes}, replicationFactor: 5}}")["Job", "raftmq-replicas"]
    assert f"--factor={factor}" in job["spec"]["template"]["spec"]["containers"][0]["args"]


def test_pods_added_by_upgrade_join_instead_of_creating_cluster(helm):
    settings = settings_of(render(helm, "nodes: 2", "raftmq", "--is-upgrade"))
    assert settings["RAFTMQ_JOIN"] == "raftmq-0.raftmq-nodes:7651,raftmq-1.raftmq-nodes:7651"
    # A repair may be the fix for an installation that never started.
    assert "RAFTMQ_JOIN" not in settings_of(render(helm, "repair: true", "raftmq", "--is-upgrade"))


@pytest.mark.parametrize(
    ("values", "every"),
    [
        ("schedule: '0 3 * * *'", "1d"),
        ("schedule: '0 3 * * 1-5'", "7d"),
        ("schedule: '0 3 1 * *'", "31d"),
        ("schedule: '@yearly'", "366d"),
        ("schedule: '@hourly', every: 1h", "1h"),
    ],
)
def test_backup_interval_follows_schedule(helm, values, every):
    assert f"--every {every}" in str(render(helm, f"backup: {{claim: a, {values}}}"))


def test_backup_is_not_restored_into_existing_release(helm):
    with pytest.raises(AssertionError, match="restored into a new release"):
        render(helm, "{nodes: 1, restore: {claim: a, file: b}}", "raftmq", "--is-upgrade")


@pytest.mark.parametrize("earlier", ["", ", paused: false", ", paused: true"])
def test_restore_is_always_paused(helm, earlier):
    values = f"{{nodes: 1, restore: {{claim: a, file: b{earlier}}}}}"
    assert "--paused" in str(render(helm, values))


def test_anti_affinity_can_be_relaxed(helm: Path) -> None:
    pod = pod_of(render(helm, "antiAffinity: preferred"))
    preferred = [{"weight": 100, "podAffinityTerm": ONE_PER_MACHINE}]
    assert pod["affinity"] == {"podAntiAffinity": {PREFERRED: preferred}}
    assert {each["whenUnsatisfiable"] for each in pod["topologySpreadConstraints"]} == {
        "ScheduleAnyway"
    }


def test_placement_values_are_applied_to_pods(helm: Path) -> None:
    rendered, given = render(helm, PLACEMENT + USERS + BACKUP), yaml.safe_load(PLACEMENT)
    jobs = [rendered["Job", f"raftmq-{name}"] for name in ("users", "upgrade", "rollback")]
    jobs.append(rendered["CronJob", "raftmq-backup"]["spec"]["jobTemplate"])
    for pod in (pod_of(rendered), *(job["spec"]["template"]["spec"] for job in jobs)):
        assert pod["nodeSelector"] == given["nodeSelector"]
        assert pod["tolerations"] == given["tolerations"]
        assert pod["affinity"]["nodeAffinity"] == given["affinity"]["nodeAffinity"]
    own_terms = given["affinity"]["podAntiAffinity"][REQUIRED]
    assert pod_of(rendered)["affinity"]["podAntiAffinity"] == {
        REQUIRED: [*own_terms, ONE_PER_MACHINE]
    }
    metadata = rendered["StatefulSet", "raftmq"]["spec"]["template"]["metadata"]
    assert metadata["annotations"] == given["podAnnotations"]


def test_settings_value_can_override_every_built_in_environment_variable(helm: Path) -> None:
    settings = dict.fromkeys(settings_of(render(helm)), "other") | {"RAFTMQ_TLS_CA": ""}
    assert settings_of(render(helm, yaml.safe_dump({"nodes": 1, "settings": settings}))) == settings


def test_settings_accept_numbers_and_booleans(helm: Path) -> None:
    values = """
settings:
  RAFTMQ_QUEUES_MAX: 1000000
  RAFTMQ_STORE_BYTES_MAX: 1099511627776
  RAFTMQ_JOURNAL_BYTES: 0
  RAFTMQ_FRACTION: 0.25
  RAFTMQ_REQUIRE_SECURITY: false
  RAFTMQ_HTTP_PORT: 7652
"""
    found = settings_of(render(helm, values, "raftmq", "--set", "settings.RAFTMQ_SHARDS=16"))
    names = [*yaml.safe_load(values)["settings"], "RAFTMQ_SHARDS"]
    expected = ["1000000", "1099511627776", "0", "0.25", "false", "7652", "16"]
    assert [found[name] for name in names] == expected


@pytest.mark.parametrize(
    ("size", "size_bytes"),
    [("10Gi", 10 << 30), ("500G", 500 * 10**9), ("2.5Ti", 5 << 39), ("640Mi", 640 << 20)],
)
def test_store_limit_follows_storage_size(helm: Path, size: str, size_bytes: int) -> None:
    settings = settings_of(render(helm, f"storage: {{size: {size}}}"))
    assert settings["RAFTMQ_STORE_BYTES_MAX"] == str(size_bytes * 9 // 10)


def test_custom_values_render_valid_kubernetes_objects(helm: Path, tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path, cwd=tmp_path)
    run(tmp_path / "bin" / "pip", "install", "--quiet", "kubernetes-validate", cwd=tmp_path)
    values = """
nodes: 5
image: registry.example.com/raftmq:0.2.0
pullSecrets: [registry]
storage: {size: 1Ti, class: local-ssd}
resources: {limits: {memory: 8Gi}}
secret: mq-files
service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
serviceMonitor: {enabled: true, labels: {release: prometheus}}
settings: {RAFTMQ_SHARDS: "16"}
"""
    rendered = render(helm, values + PLACEMENT + USERS + BACKUP, "mq")
    monitor = rendered.pop(("ServiceMonitor", "mq"))  # a custom resource, not a built-in kind
    assert monitor["metadata"]["labels"] == {"release": "prometheus"}
    service = rendered["Service", "mq"]
    assert monitor["spec"]["selector"]["matchLabels"] == service["metadata"]["labels"]
    assert monitor["spec"]["endpoints"][0]["port"] in {
        port["name"] for port in service["spec"]["ports"]
    }
    (tmp_path / "rendered.yaml").write_text(yaml.safe_dump_all(rendered.values()))
    program = tmp_path / "bin" / "kubernetes-validate"
    said = run(program, "--strict", tmp_path / "rendered.yaml", cwd=tmp_path)
    assert "statefulset/mq" in said
    assert "job/mq-users" in said

    nodes = rendered["StatefulSet", "mq"]["spec"]
    pod = nodes["template"]["spec"]
    settings = {each["name"]: each.get("value") for each in pod["containers"][0]["env"]}
    named = rendered["ConfigMap", "mq-nodes"]["data"]["RAFTMQ_CLUSTER_NODES"].split(",")
    assert nodes["replicas"] == len(named) == 5
    assert named[4] == "mq-4:mq-4.mq-nodes:7651"
    assert settings["RAFTMQ_SHARDS"] == "16"
    assert pod["volumes"][0]["secret"]["secretName"] == "mq-files"
    assert nodes["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "local-ssd"


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ("nodes: 0", "'/nodes': minimum: got 0, want 1"),
        ("node: 5", "'node' not allowed"),
        ("storage: {size: big}", "'/storage/size': 'big' does not match"),
        ("users: {shop: {role: app}}", "'/users/shop': missing property 'secret'"),
        ("settings: {SHARDS: '16'}", "'SHARDS' does not match"),
        ("storage: {size: 1.2.3Gi}", "'1.2.3Gi' does not match"),
        ("antiAffinity: soft", "'/antiAffinity': value must be one of 'required', 'preferred'"),
        ("affinity: {nodeAfinity: {}}", "nodeAfinity"),
        ("settings: {RAFTMQ_SHARDS: [16]}", "'/settings/RAFTMQ_SHARDS': got array"),
        ("settings: {RAFTMQ_HTTP_PORT: 80}", "settings.RAFTMQ_HTTP_PORT must be 7652"),
        ("settings: {RAFTMQ_NODE_ID: a}", "would give all nodes the same id"),
        ("replicationFactor: 4", "'/replicationFactor': value must be one of"),
        ("backup: {schedule: '@daily'}", "backup.claim must name"),
        ("backup: {claim: backups}", "backup.claim needs backup.schedule"),
        ("backup: {keep: 0}", "'/backup/keep': minimum"),
        ("restore: {claim: backups, file: a}", "install with --set nodes=1"),
        ("{nodes: 1, restore: {file: a}}", "restore.claim must name"),
        ("restore: {claim: backups}", "restore.claim needs restore.file"),
    ],
)
def test_invalid_value_is_rejected_with_explanation(values: str, said: str, helm: Path) -> None:
    with pytest.raises(AssertionError) as refused:
        render(helm, values)
    assert said in str(refused.value)


def test_users_job_creates_users(helm: Path, tmp_path: Path) -> None:
    """The job waits for the cluster, is idempotent and fails fast on a changed admin password.

    It runs locally, with its directories moved under `tmp_path`.
    """
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1")
    job = render(helm, USERS)["Job", "raftmq-users"]
    container = job["spec"]["template"]["spec"]["containers"][0]
    for name, text in {
        "raftmq/ca.crt": Path(trust.ca).read_text(),
        "raftmq/admin.password": PASSWORD,
        "raftmq-users/shop": "password-of-shop",
        "raftmq-users/prometheus": "password-of-prometheus",
    }.items():
        file = tmp_path / "etc" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    (tmp_path / "tmp").mkdir()

    def moved(text: str) -> str:
        return re.sub(r"/(etc|tmp)/", rf"{tmp_path}/\1/", text)

    cluster = Cluster(tmp_path / "nodes", nodes=1, settings=secured_by(trust))
    with ExitStack() as stack:
        settings = {each["name"]: moved(each["value"]) for each in container["env"]}
        settings["RAFTMQ_URL"] = f"raftmqs://{cluster.nodes[0].address}"
        settings["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

        def run_in_pod(*command: str, code: int = 0) -> str:
            done = subprocess.run(
                command,
                env=python_environment(**settings),
                capture_output=True,
                text=True,
                timeout=120,
                check=False,
            )
            assert done.returncode == code, done.stdout + done.stderr
            return done.stdout + done.stderr

        command = [moved(word) for word in container["command"]]
        environment = python_environment(**settings)
        early = stack.enter_context(
            subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True)
        )
        stack.callback(early.kill)
        assert early.stderr is not None
        assert "check that a node is running there" in early.stderr.readline()
        stack.enter_context(cluster)
        assert early.wait(120) == 0, early.stderr.read()
        run_in_pod(*command)
        assert "app in shop" in run_in_pod("raftmq", "user", "list")

        changed = tmp_path / "changed.password"
        changed.write_text("the-new-password-of-admin")
        run_in_pod("raftmq", "user", "password", "admin", "--password-file", str(changed))
        assert "admin.password of the secret raftmq" in run_in_pod(*command, code=1)
        changed.replace(tmp_path / "etc/raftmq/admin.password")
        run_in_pod(*command)

        settings |= {"RAFTMQ_USER": "prometheus"}
        settings |= {"RAFTMQ_PASSWORD_FILE": str(tmp_path / "etc/raftmq-users/prometheus")}
        assert "node n1" in run_in_pod("raftmq", "status")
