"""Runs the setup commands in this process. `install` only ever writes below a directory."""

from click.testing import CliRunner

from broker.cli.root import cli
from broker.installation.cluster_file import read_cluster_file

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


def invoke(*words):
    """Return a command's output, or raise its error."""
    options = {"catch_exceptions": False, "standalone_mode": False}
    return CliRunner().invoke(cli, list(map(str, words)), **options).output


def init(folder, *words):
    invoke("init", "--file", folder / "raftmq.cluster", *words)
    return read_cluster_file(folder / "raftmq.cluster")


def install(folder, *words, node="n1", root="root"):
    file = folder / "raftmq.cluster"
    return invoke("install", file, "--root", folder / root, "--node-id", node, *words)


def snapshot(folder):
    """Return the mode and contents of everything in a directory."""
    return {
        str(path.relative_to(folder)): (path.stat().st_mode, path.is_file() and path.read_bytes())
        for path in folder.rglob("*")
    }
