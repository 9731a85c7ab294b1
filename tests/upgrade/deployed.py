"""A local cluster that starts, probes and stops nodes as the files in `deploy/` specify.

    raftmq.service   ExecStart, Environment and the stop signal, for both versions
    kubernetes.yaml  env, probes and preStop, for nodes of the current version

Each node has its own loopback address, the default ports, and a settings file like the one in
docs/operations/cluster.md.
"""

import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path
from typing import Any

import yaml

from tests.support import celery_app
from tests.support.certificates import require_openssl
from tests.support.cluster import NODES, READY_S, ROOT, ClusterNode, eventually, python_environment
from tests.support.warm_start import Process
from tests.upgrade.earlier import MixedVersionCluster

DEPLOY = ROOT / "deploy"
PROGRAM = "/opt/raftmq/bin/raftmq"
SETTINGS_FILE = "/etc/raftmq.env"
SECRETS = "/etc/raftmq/"
STOP_S = 20.0


def service() -> dict[str, str]:
    """Return the `[Service]` section of the systemd unit."""
    parser = ConfigParser(interpolation=None)
    parser.optionxform = str  # type: ignore[assignment]
    parser.read(DEPLOY / "raftmq.service")
    return dict(parser["Service"])


def container() -> dict[str, Any]:
    """Return the container specification from the Kubernetes manifest."""
    documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    pods = next(each["spec"] for each in documents if each["kind"] == "StatefulSet")
    (found,) = pods["template"]["spec"]["containers"]
    return dict(found)


class Machine(ClusterNode):
    """A node that uses the default ports on its own address."""

    def __init__(self, id: str, directory: Path, host: str) -> None:
        super().__init__(id, directory, {})
        self.host = host
        self.port, self.peer_port, self.http_port = 7650, 7651, 7652

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def http_url(self) -> str:
        return f"http://{self.host}:{self.http_port}"


class DeployedCluster(MixedVersionCluster):
    """A three-node cluster of an earlier version that is upgraded as an operator would."""

    def __init__(self, directory: Path, code: Path) -> None:
        self._network = f"127.{random.randint(1, 254)}.{random.randint(0, 255)}"
        super().__init__(directory, code)
        self._service, self._container = service(), container()
        directory.mkdir()
        hosts = ",".join(self.host_of(node) for node in self.nodes)
        require_openssl()
        script = [DEPLOY / "certificates.sh", f"raftmq,{hosts}"]
        subprocess.run(script, cwd=directory, check=True, timeout=60, capture_output=True)
        self._secrets = f"{directory}/raftmq/"

    def _new_node(self, id: str) -> Machine:
        return Machine(id, self.directory / id, f"{self._network}.{id.removeprefix('n')}")

    def host_of(self, node: ClusterNode) -> str:
        """Return the node's address without the port."""
        return node.address.partition(":")[0]

    def _settings_of(self, node: ClusterNode) -> dict[str, str]:
        """Return the node's settings; upgraded nodes also get the pod's environment."""
        host = self.host_of(node)
        members = [f"{each.id}:{self.host_of(each)}:{each.peer_port}" for each in self.nodes]
        settings = {
            "RAFTMQ_NODE_ID": node.id,
            "RAFTMQ_CLUSTER_NODES": ",".join(members),
            "RAFTMQ_HOST": host,
            "RAFTMQ_PEER_HOST": host,
            "RAFTMQ_HTTP_HOST": host,
            "RAFTMQ_DATA_DIR": str(node.data_dir),
        }
        if node.id in self.earlier:
            return settings
        pod = {each["name"]: each["value"] for each in self._container["env"] if "value" in each}
        return {n: v.replace(SECRETS, self._secrets) for n, v in pod.items()} | settings

    def _spawn(self, node: ClusterNode) -> None:
        """Start the node as systemd would."""
        program, *words = shlex.split(self._service["ExecStart"])
        said = dict(word.split("=", 1) for word in shlex.split(self._service["Environment"]))
        assert (program, said["RAFTMQ_ENV_FILE"]) == (PROGRAM, SETTINGS_FILE)
        node.directory.mkdir(parents=True, exist_ok=True)
        settings = node.directory / ".env"
        settings.write_text("".join(f"{n}={v}\n" for n, v in self._settings_of(node).items()))
        command = [sys.executable, "-m", "broker.cli", *words]
        with node.log_path.open("ab") as log:
            if node.id in self.earlier:  # old versions read .env from the working directory
                node.process = self.run_earlier(command, node.directory, log)
            else:
                environment = python_environment(**said | {"RAFTMQ_ENV_FILE": str(settings)})
                node.process = NODES.start(command, cwd=node.directory, env=environment, output=log)

    def upgrade(self, node: ClusterNode) -> None:
        """Stop a node with the unit's signal, start the current version, and await its probes."""
        assert node.process is not None
        node.process.send_signal(signal.Signals[self._service.get("KillSignal", "SIGTERM")])
        assert node.process.wait(STOP_S) == 0
        self.earlier.discard(node.id)
        self.restart(node)
        for name in ("startupProbe", "readinessProbe"):
            path = self._container[name]["httpGet"]["path"]
            eventually(lambda path=path: node.http(path)[0] == 200, READY_S, f"{node.id} {path}")

    def start_worker(self, log: Path) -> Process | subprocess.Popen[bytes]:
        """Start a Celery worker of the earlier version, with `safe_defaults`."""
        shutil.copy(celery_app.__file__, self._code / "tests" / "support")
        (self._code / "recommended.py").write_text(
            "from kombu_transport import safe_defaults\n"
            "from tests.support.celery_app import app\n"
            f"app.conf.update(result_backend={self.url!r}, task_ignore_result=False)\n"
            "safe_defaults(app)\n"
        )
        words = ["-m", "celery", "-A", "recommended", "-b", self.url, "worker"]
        with log.open("wb") as output:
            return self.run_earlier([sys.executable, *words, "-l", "INFO"], self._code, output)

    def run_pre_stop(self, node: ClusterNode) -> str:
        """Run the pod's preStop hook and return its output."""
        *shell, script = self._container["lifecycle"]["preStop"]["exec"]["command"]
        program = self.directory / "raftmq.sh"
        program.write_text(f'exec {sys.executable} -m broker.cli "$@"\n')
        for there, here in (
            (SECRETS, self._secrets),
            (" raftmq ", f" sh {program} "),
            ("$RAFTMQ_NODE_ID.raftmq-nodes", self.host_of(node)),
            (",raftmq-0.raftmq-nodes", f",{self.host_of(self.nodes[0])}"),
            (",raftmq-1.raftmq-nodes", f",{self.host_of(self.nodes[1])}"),
        ):
            assert there in script
            script = script.replace(there, here)
        done = subprocess.run(
            [*shell, script],
            env=python_environment(**self._settings_of(node), PATH=os.environ["PATH"]),
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=90,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
