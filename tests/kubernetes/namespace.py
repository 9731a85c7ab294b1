"""A namespace in a real Kubernetes cluster, in which the commands of the manual run."""

import json
import os
import re
import subprocess
import sys
import textwrap
import time
import uuid

from tests.support.cluster import ROOT, eventually

PAGE = (ROOT / "docs/operations/kubernetes.md").read_text()
SAMPLE_IMAGE = "registry.example.com/raftmq:VERSION"
ONE_MACHINE = "antiAffinity=preferred,resources.requests.cpu=100m,resources.requests.memory=200Mi"
WAIT_S = 300


def documented(heading):
    """Return the code blocks under a heading of the Kubernetes page."""
    section = PAGE.split(f"# {heading}\n")[1].split("\n#")[0]
    return [textwrap.dedent(block) for block in re.findall(r"(?m)(?:^    .*\n)+", section)]


class Namespace:
    def __init__(self, home, context, image):
        """Create it, with a private kubeconfig that contains only `context`."""
        assert context, "an empty name would select the current context"
        self.home, self.image, self.name = home, image, f"raftmq-test-{uuid.uuid4().hex[:8]}"
        self._config = home / "kubeconfig"
        self._config.touch(0o600)
        view = ["kubectl", "config", "view", "--minify", "--flatten", "--context", context]
        self._config.write_bytes(subprocess.check_output(view))
        self.run(f"kubectl config set-context --current --namespace {self.name}")
        self.run(f"kubectl create namespace {self.name}")

    def close(self):
        """Print the logs, which pytest shows after a failure, and delete the namespace."""
        try:
            self.run("kubectl get pods,jobs,pvc; kubectl get events | tail -n 30")
            self.run(
                "for p in $(kubectl get pods -o name); do kubectl logs $p --tail=60 || :; done"
            )
            # Otherwise, the last pods would wait a minute for their stop to become safe.
            self.run("kubectl delete statefulsets --all --cascade=orphan")
            self.run("kubectl delete pods --all --now")
        finally:
            self.run(f"kubectl delete namespace {self.name} --wait=false")
            self._config.unlink()

    def attempt(self, script, cwd=ROOT, input=""):
        script = script.replace("~/", f"{self.home}/").replace(SAMPLE_IMAGE, self.image)
        script = script.replace(
            "helm install", f"helm install --set {ONE_MACHINE},storage.size=2Gi"
        )
        # Helm's own variables would take precedence over the kubeconfig.
        names = [
            name for name in os.environ if not name.startswith(("HELM_KUBE", "HELM_NAMESPACE"))
        ]
        path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        own = {"KUBECONFIG": str(self._config), "PATH": path}
        return subprocess.run(
            ["bash", "-ec", script],
            cwd=cwd,
            env={name: os.environ[name] for name in names} | own,
            input=input,
            capture_output=True,
            text=True,
        )

    def run(self, script, **options):
        """Run a shell script that must succeed, and return its output."""
        print(f"{time.strftime('%X')} $ {script.strip()}", flush=True)
        done = self.attempt(script, **options)
        print(done.stdout + done.stderr, flush=True)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def pods(self, release="raftmq"):
        found = json.loads(self.attempt(f"kubectl get pods -l app={release} -o json").stdout)
        return {pod["metadata"]["name"]: pod for pod in found["items"]}

    def containers(self, *numbers):
        """Return IDs that change whenever one of these nodes restarts."""
        statuses = [self.pods()[f"raftmq-{number}"]["status"] for number in numbers]
        return [each["containerStatuses"][0]["containerID"] for each in statuses]

    def query(self, command, release="raftmq"):
        """Return the JSON output of a `raftmq` command, or {} if it has none."""
        script = documented("Install the Helm chart")[1].replace("raftmq-0", f"{release}-0")
        script = script.replace("//raftmq", f"//{release}")
        done = self.attempt(script.replace("cluster members", f"{command} --json"))
        return json.loads(done.stdout or "{}")

    def wait_until_whole(self, nodes, replicas=3, release="raftmq"):
        """Wait for exactly these ready members and replicas, and return the members by name."""
        names = {f"{release}-{number}" for number in range(nodes)}

        def members():
            pods = self.pods(release)
            if set(pods) != names or not all(map(_is_ready, pods.values())):
                return None
            cluster = self.query("cluster members", release)
            if not cluster.get("settled"):
                return None
            found = {each["node"]: each for each in cluster["nodes"] if each["state"] != "removed"}
            # Every member votes in shard 0.
            votes = [shard for each in found.values() for shard in each["votes"] if shard]
            is_whole = set(found) == names and {votes.count(shard) for shard in votes} == {replicas}
            return is_whole and all(each["state"] == "member" for each in found.values()) and found

        return poll(members, f"{nodes} members with {replicas} replicas")


def poll(condition, what):
    """Like `eventually`, with a longer interval, because each check starts processes."""
    return eventually(lambda: condition() or time.sleep(1), WAIT_S, what)


def _is_ready(pod):
    is_ready = any(each["ready"] for each in pod["status"].get("containerStatuses", ()))
    return is_ready and "deletionTimestamp" not in pod["metadata"]
