"""Runs a temporary RabbitMQ cluster for comparison, if RabbitMQ is installed."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from benchmarks.redis_server import listens
from tests.support.cluster import eventually
from tests.support.ports import free_port

START_S = 180.0
LOOPBACK = "-kernel inet_dist_use_interface {127,0,0,1}"


def rabbitmq_is_installed() -> bool:
    """Return whether `rabbitmq-server` and Erlang's `epmd` are on the PATH."""
    return bool(shutil.which("rabbitmq-server") and shutil.which("epmd"))


@contextmanager
def rabbitmq_server(folder: Path, nodes: int = 3) -> Iterator[tuple[str, list[int]]]:
    """Run a RabbitMQ cluster and yield the first node's URL and all process IDs."""
    folder.mkdir()
    (folder / ".erlang.cookie").write_text("bench")
    (folder / ".erlang.cookie").chmod(0o400)
    (folder / "plugins").write_text("[].")
    names = [f"bench{number + 1}@localhost" for number in range(nodes)]
    ports = [free_port() for _ in names]
    directory = free_port()
    with ExitStack() as stack:
        command = ["epmd", "-address", "127.0.0.1", "-port", str(directory)]
        stack.enter_context(_running(command, folder / "epmd.log", dict(os.environ)))
        eventually(lambda: listens(directory), START_S, "epmd")
        for name, port in zip(names, ports, strict=True):
            environment = _environment(folder / name.partition("@")[0], name, directory)
            config = Path(environment["RABBITMQ_CONFIG_FILE"])
            config.write_text(_config(port, names))
            stack.enter_context(_running([_program()], config.with_name("log"), environment))
        for port in ports:  # a node listens only after it has joined the cluster
            eventually(partial(listens, port), START_S, f"RabbitMQ, see {folder}")
        pids = [int(file.read_text()) for file in folder.glob("*/pid")]
        yield f"amqp://guest:guest@127.0.0.1:{ports[0]}//", pids


def _program() -> str:
    """Return the server script, avoiding Debian's wrapper, which needs root and switches user."""
    found = shutil.which("rabbitmq-server")
    if found and Path(found).parent.resolve() != Path("/usr/sbin"):
        # conda-forge links to a wrapper beside the script, which changes the working directory.
        return str(Path(found).resolve().with_name("rabbitmq-server"))
    own = sorted(Path("/usr/lib/rabbitmq/lib").glob("rabbitmq_server-*/sbin/rabbitmq-server"))
    return str(own[-1]) if own else "rabbitmq-server"


def _environment(folder: Path, name: str, directory: int) -> dict[str, str]:
    folder.mkdir()
    return {
        **os.environ,
        "HOME": str(folder.parent),
        "ERL_EPMD_PORT": str(directory),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODENAME": name,
        "RABBITMQ_DIST_PORT": str(free_port()),
        "RABBITMQ_MNESIA_BASE": str(folder),
        "RABBITMQ_LOG_BASE": str(folder),
        "RABBITMQ_PID_FILE": str(folder / "pid"),
        "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder.parent / "plugins"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": LOOPBACK,
    }


def _config(port: int, names: list[str]) -> str:
    lines = [f"listeners.tcp.1 = 127.0.0.1:{port}"]
    lines.append("cluster_formation.peer_discovery_backend = classic_config")
    for number, name in enumerate(names, 1):
        lines.append(f"cluster_formation.classic_config.nodes.{number} = {name}")
    return "\n".join(lines) + "\n"


@contextmanager
def _running(command: list[str], log: Path, environment: dict[str, str]) -> Iterator[None]:
    """Run a command in its own process group, so that its children are killed with it."""
    with log.open("wb") as file:
        process = subprocess.Popen(
            command,
            cwd=log.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)  # its data is discarded anyway
        process.wait(10)
