"""A Celery producer and a worker in pods, configured as the manual describes."""

import json
import re
from contextlib import contextmanager

import yaml

from tests.kubernetes.namespace import documented, poll

(ENV,) = documented("Connect an application")
PRODUCER = """
import os, time
from examples.tally import mark

sent = slowest = 0
while not os.path.exists("/tmp/stop"):
    began = time.monotonic()
    mark.delay(sent)  # an exception ends the pod
    sent, slowest = sent + 1, max(slowest, time.monotonic() - began)
    time.sleep(0.1)
print(f"sent {sent} tasks; the slowest delay() took {slowest:.1f} s")
time.sleep(3600)
"""


def start_pod(space, name, *command, release="raftmq"):
    container = {
        "name": name,
        "image": space.image,
        "command": command,
        **yaml.safe_load(ENV.replace("raftmq-app", f"{release}-app")),
        "resources": {"requests": {"cpu": "100m"}},
        "volumeMounts": [{"name": "shop", "mountPath": "/etc/shop"}],
    }
    # Only a release that was installed without a cluster file has this Secret.
    volume = {"name": "shop", "secret": {"secretName": "shop", "optional": True}}
    spec = {"restartPolicy": "Never", "containers": [container], "volumes": [volume]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    space.run("kubectl create -f -", input=json.dumps(pod))
    space.run(f"kubectl wait pod/{name} --for=condition=Ready --timeout=2m")


def start_worker(space, release="raftmq"):
    start_pod(space, "worker", "celery", "--app=examples.tally", "worker", "-c2", release=release)


def assert_each_ran_once(space, tasks):
    output = space.run(f"kubectl exec worker -- python -m examples.tally count {tasks}")
    assert f"ran {tasks} times: 0 lost, 0 more than once" in output


def wait_for_runs(space):
    """Wait until the worker has run more tasks than it could have prefetched."""

    def runs():
        return space.attempt("kubectl exec worker -- cat /tmp/raftmq-tally").stdout.count("\n")

    before = runs()
    poll(lambda: runs() > before + 20, "tasks to run")


@contextmanager
def under_load(space):
    """Send tasks throughout the block. No `delay()` may fail, and each task must run once."""
    start_worker(space)
    start_pod(space, "producer", "python", "-c", PRODUCER)
    wait_for_runs(space)
    yield
    space.run("kubectl exec producer -- touch /tmp/stop")
    sent = poll(lambda: re.search(r"sent (\d+)", space.run("kubectl logs producer")), "the count")
    assert_each_ran_once(space, sent[1])
