"""Runs the Kubernetes page against a real cluster. See `make test-kubernetes`."""

import os
import re
import runpy
from contextlib import closing

import pytest

from tests.kubernetes.application import (
    assert_each_ran_once,
    start_pod,
    start_worker,
    under_load,
    wait_for_runs,
)
from tests.kubernetes.namespace import SAMPLE_IMAGE, Namespace, documented, poll
from tests.support.cluster import ROOT
from tests.upgrade.earlier import LATEST

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

UPGRADE = "helm upgrade raftmq deploy/chart --reuse-values --set"
CERTIFY = "deploy/certificates.sh raftmq$(printf ',raftmq-%s.raftmq-nodes' $(seq 0 {last}))"
INSTALL_WITHOUT_CLUSTER_FILE = f"""
{CERTIFY.format(last=2)}
kubectl create secret generic raftmq --from-file=raftmq/
helm install raftmq deploy/chart --wait --set image={SAMPLE_IMAGE}
kubectl create secret generic shop --from-file=ca.crt --from-literal=password=shop-password
{UPGRADE} users.shop.secret=shop
kubectl create secret generic raftmq-app \\
  --from-literal=url='raftmqs://shop@raftmq//?ca=/etc/shop/ca.crt&password_file=/etc/shop/password'
"""


@pytest.fixture
def space(tmp_path):
    if not (context := os.environ.get("TEST_KUBE_CONTEXT")):
        pytest.skip("run by `make test-kubernetes`")
    with closing(Namespace(tmp_path, context, os.environ["TEST_KUBE_IMAGE"])) as namespace:
        yield namespace


def install(space):
    space.run("".join(documented("Install the Helm chart")))


def take_down(space, *numbers):
    """Stop nodes until their pods are deleted. The image name is never sent to a registry."""
    for number in numbers:
        space.run(f"kubectl set image pod/raftmq-{number} raftmq=INVALID")
    for number in numbers:
        space.run(f"kubectl wait pod/raftmq-{number} --for=condition=Ready=false --timeout=2m")


def assert_refused(space, values, reason):
    before = space.run("kubectl get statefulset raftmq -o jsonpath={.metadata.generation}")
    assert "pre-upgrade hooks failed" in space.attempt(f"{UPGRADE} {values}").stderr
    assert reason in space.run(documented("Upgrade")[1])
    assert space.run("kubectl get statefulset raftmq -o jsonpath={.metadata.generation}") == before


def test_deleted_pod_and_lost_volume_are_replaced(space):
    install(space)
    with under_load(space):
        space.run(documented("Renew the certificate")[0])
        space.run("kubectl delete pod raftmq-0")
        assert space.wait_until_whole(3)["raftmq-0"]["incarnation"] == 0
        space.run(*documented("Replace a volume"))
        assert space.wait_until_whole(3)["raftmq-1"]["incarnation"] == 1


def test_helm_alone_scales_without_restarting_pods(space):
    install(space)
    grow, shrink = documented("Scale the cluster")
    before = space.containers(0, 1, 2)
    with under_load(space):
        space.run(f"{UPGRADE} nodes=5")
        space.wait_until_whole(5)
        pod = space.pods()["raftmq-0"]["spec"]["containers"][0]
        stop_check = pod["lifecycle"]["preStop"]["exec"]["command"][-1]
        assert "raftmq-0 can stop" in space.run("kubectl exec -i raftmq-0 -- sh", input=stop_check)
        space.run(shrink)
        space.wait_until_whole(3)
        space.run(grow)  # onto the volumes that the removed nodes have left
        space.wait_until_whole(5, replicas=5)
        take_down(space, 3, 4)
        wait_for_runs(space)
        assert space.query("status")["ready"], "every shard has a leader"
        space.run("kubectl delete pod raftmq-3 raftmq-4")
        space.wait_until_whole(5, replicas=5)
        space.run("helm rollback raftmq")
        space.wait_until_whole(3)
    assert space.containers(0, 1, 2) == before


def test_removed_node_keeps_its_pod_alive_and_can_return(space):
    """Helm takes a pod that keeps exiting for a failed upgrade, even if it is to be deleted."""
    install(space)
    space.run(f"{UPGRADE} nodes=4")
    space.wait_until_whole(4)
    before = space.containers(3)
    members = documented("Install the Helm chart")[1]
    space.run(members.replace("members", "remove raftmq-3 --yes"))
    poll(
        lambda: space.attempt("kubectl logs raftmq-3").stdout.count("raftmq-3 is stopping") > 1,
        "the node to start again",
    )
    space.run(f"{UPGRADE} nodes=4")
    space.wait_until_whole(4)
    assert space.containers(3) == before


def test_previous_release_upgrades_and_rolls_back(space):
    space.run(f'git -C "{ROOT}" archive {LATEST} deploy broker/version.py | tar -x', cwd=space.home)
    image, space.image = space.image, os.environ["TEST_KUBE_PREVIOUS_IMAGE"]
    space.run(INSTALL_WITHOUT_CLUSTER_FILE, cwd=space.home)
    version = runpy.run_path(str(space.home / "broker" / "version.py"))["NUMBER"]
    assert version in space.run("kubectl exec raftmq-0 -- raftmq --version")
    with under_load(space):
        assert_refused(space, "nodes=5", "is not valid for raftmq-3.raftmq-nodes")
        space.run(CERTIFY.format(last=8), cwd=space.home)
        space.run(documented("Renew the certificate")[1], cwd=space.home)
        previous, space.image = space.image, image
        upgrade = documented("Upgrade")[0].strip()
        for command, expected in (
            (f"{upgrade} --set settings.RAFTMQ_HOLD_UPGRADES=true", image),
            ("helm rollback raftmq 2 --wait", previous),  # the last revision of the installation
            (upgrade, image),
        ):
            space.run(command)
            space.wait_until_whole(3)
            pods = space.pods().values()
            assert {pod["spec"]["containers"][0]["image"] for pod in pods} == {expected}
        space.run(*documented("Replace a volume"))  # needs a finalized upgrade
        assert space.wait_until_whole(3)["raftmq-1"]["incarnation"] == 1


def test_unsafe_upgrades_are_refused_and_repair_stops_no_pod(space):
    install(space)
    before = space.containers(1, 2)
    repair, finish = documented("Upgrade while a pod is down")
    with under_load(space):
        assert_refused(space, "settings.RAFTMQ_LOG_LEVL=debug", "did you mean RAFTMQ_LOG_LEVEL?")
        assert_refused(space, "settings.RAFTMQ_LOG_LEVEL=debgu", "'debgu' is not one of")
        assert_refused(space, "settings.RAFTMQ_SHARDS=16", "the cluster was created with 8")

        take_down(space, 0)
        assert_refused(space, "podAnnotations.change=one", "raftmq-0 does not respond")
        space.run(repair)
        space.wait_until_whole(3)
        assert space.containers(1, 2) == before
        space.run(finish)
        space.wait_until_whole(3)
    for pod in space.pods().values():
        assert pod["spec"]["containers"][0]["resources"]["limits"]["memory"] == "4Gi"


def test_installation_that_never_started_is_repaired(space):
    script = documented("Install the Helm chart")[0]
    space.run(script.replace("--wait", "--set settings.RAFTMQ_LOG_LEVEL=debgu"))
    fix = "repair=true,settings.RAFTMQ_LOG_LEVEL=info"
    assert_refused(space, f"{fix},nodes=7", "Changing `nodes` needs a working cluster")
    space.run(f"{UPGRADE} {fix}; kubectl delete pods --selector app=raftmq --now")
    space.wait_until_whole(3)


def test_scheduled_backup_restores_into_new_release(space):
    install(space)
    schedule, back_up = documented("Schedule backups")
    space.run(schedule)
    (first,) = re.findall(r"raftmq-\w+Z.backup", space.run(back_up))
    start_pod(space, "producer", "sleep", "3600")
    space.run("kubectl exec producer -- python -m examples.tally send 300")
    space.run(f"{UPGRADE} backup.keep=1,backup.schedule='* * * * *'")
    finished = "kubectl get jobs -o name --field-selector status.successful=1"
    job = poll(
        lambda: re.search(r".*/raftmq-backup-.*", space.attempt(finished).stdout), "a backup"
    )
    (kept,) = re.findall(r"raftmq-\w+Z.backup", space.run(f"kubectl logs {job[0]}"))
    assert kept > first
    space.run("helm uninstall raftmq")

    restore, grow = documented("Restore a backup")
    space.run(restore)
    space.run("kubectl delete pod restored-0")
    space.wait_until_whole(1, replicas=1, release="restored")
    space.run(grow)
    space.wait_until_whole(3, release="restored")
    assert space.query("cluster resume", "restored")["was_paused"]
    start_worker(space, "restored")
    assert_each_ran_once(space, 300)
