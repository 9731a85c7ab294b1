"""Compares two versions of the code, each with its own cluster and client.

    python -m benchmarks.versions OTHER [--here DIRECTORY] [--rounds 40] [--calls 50]
    python -m benchmarks.versions . --tls --only pipeline,consume --calls 1000
    python -m benchmarks.versions OTHER --only task,tasks --calls 200

OTHER is a directory with different `broker` and `raftlog` packages, such as another checkout or a
compiled copy of this one. With --tls, its nodes and clients use TLS. The versions alternate in
rounds of a few tenths of a second and are compared round by round, so that other load on the
machine affects both equally.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from broker.security.tls import CA_VARIABLE
from tests.support.certificates import Authority, settings_of
from tests.support.cluster import ROOT, Cluster, die_with_parent, python_environment

WORK = {"publish": "confirmed publish", "lock": "acquire and release a lock"}
MORE_WORK = {
    "threads": "confirmed publish, 8 threads",
    "pipeline": "publish without waiting",
    "consume": "consume and acknowledge",
    "declare": "declare a queue, an exchange and a binding",
    "task": "a Celery task and its result",
    "tasks": "many Celery tasks at once, and their results",
}
CALLER = Path(__file__).with_name("caller.py")


@dataclass(slots=True)
class Turn:
    """Cost per call in one round."""

    p50_ms: float
    nodes_us: float  #: CPU time of all nodes
    client_us: float
    switches: float  #: context switches of the nodes


@dataclass(slots=True)
class Version:
    """A cluster and a client that run the same code."""

    cluster: Cluster
    caller: subprocess.Popen[str]
    turns: dict[str, list[Turn]] = field(default_factory=dict)

    def prepare(self, work: str, calls: int) -> None:
        """Publish the messages that a `consume` round needs."""
        if work == "consume":
            self.take("pipeline", calls)

    def take(self, work: str, calls: int) -> Turn:
        """Run `calls` operations of a workload and return their cost."""
        assert self.caller.stdin is not None and self.caller.stdout is not None
        before = self._spent()
        print(work, calls, file=self.caller.stdin, flush=True)
        taken, client_s = json.loads(self.caller.stdout.readline())
        cpu_ns, switches = (now - then for now, then in zip(self._spent(), before, strict=True))
        return Turn(
            p50_ms=statistics.median(taken) * 1e3,
            nodes_us=cpu_ns / 1e3 / calls,
            client_us=client_s * 1e6 / calls,
            switches=switches / calls,
        )

    def _spent(self) -> tuple[int, int]:
        """Return the total (CPU ns, context switches) of all node threads so far."""
        cpu_ns = switches = 0
        for node in self.cluster.nodes:
            assert node.process is not None
            for task in Path(f"/proc/{node.process.pid}/task").iterdir():
                cpu_ns += int((task / "schedstat").read_text().split()[0])
                for line in (task / "status").read_text().splitlines():
                    if "ctxt_switches" in line:
                        switches += int(line.split()[1])
        return cpu_ns, switches


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versions", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("other", type=Path)
    parser.add_argument("--here", type=Path, default=ROOT)
    parser.add_argument("--only", default=",".join(WORK))
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--tls", action="store_true", help="use TLS in the other version")
    parser.add_argument("--calls", type=int, default=50, help="calls per round")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-versions-") as name, ExitStack() as stack:
        versions = [
            stack.enter_context(_running(Path(name) / str(number), code.resolve(), tls=tls))
            for number, (code, tls) in enumerate(((given.here, False), (given.other, given.tls)))
        ]
        for work in given.only.split(","):
            for version in versions:
                version.prepare(work, 4 * given.calls)
                version.take(work, 4 * given.calls)  # warm-up
            for number in range(given.rounds):
                # Alternate the order, because the first version's writes affect the second.
                for version in versions[:: 1 if number % 2 else -1]:
                    version.prepare(work, given.calls)
                    version.turns.setdefault(work, []).append(version.take(work, given.calls))
            _report((WORK | MORE_WORK)[work], versions[0].turns[work], versions[1].turns[work])
    print(f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


@contextmanager
def _running(folder: Path, code: Path, *, tls: bool) -> Iterator[Version]:
    settings, more = {"PYTHONPATH": str(code)}, {}
    if tls:
        trust = Authority(folder / "ca").issue("nodes", "127.0.0.1")
        settings |= settings_of(trust)
        more = {CA_VARIABLE: trust.ca}
    cluster = Cluster(folder, settings=settings)
    url = cluster.url.replace("raftmq:", "raftmqs:") if tls else cluster.url
    cluster.start()
    try:
        cluster.wait_ready()
        with subprocess.Popen(
            [sys.executable, str(CALLER), url],
            # Keep the script's directory off `sys.path`, because it contains `profile.py`.
            env=python_environment(PYTHONPATH=str(code), PYTHONSAFEPATH="1", **more),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=die_with_parent,
        ) as caller:
            yield Version(cluster, caller)
    finally:
        for node in cluster.running:
            cluster.terminate(node)


def _report(work: str, here: list[Turn], other: list[Turn]) -> None:
    print(f"\n{work}: medians of {len(here)} rounds   here   other   other / here", flush=True)
    for name in ("p50_ms", "nodes_us", "client_us", "switches"):
        pairs = [(getattr(a, name), getattr(b, name)) for a, b in zip(here, other, strict=True)]
        ours, theirs = (statistics.median(side) for side in zip(*pairs, strict=True))
        ratio = statistics.median(b / a for a, b in pairs)
        print(f"{name:>30} {ours:12.2f} {theirs:7.2f} {ratio:10.2f}", flush=True)


if __name__ == "__main__":
    main()
