"""Measures wall time and the CPU time of the clients, the nodes and all other processes."""

import os
import statistics
import time
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def process_cpu_s(pid: int) -> float:
    """Return a process's user and system CPU seconds, or 0 if it has exited."""
    try:
        # This is Linux's ID for the process's CPU clock. The 10 ms resolution of /proc is too
        # coarse for an idle node.
        return time.clock_gettime((~pid << 3) | 2)
    except OSError:
        return 0.0


def resident_mb(pid: int) -> float:
    """Return a process's resident memory in MiB, or 0 if it has exited."""
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    except FileNotFoundError, ProcessLookupError:
        return 0.0
    return pages * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


def machine_cpu_s() -> float:
    """Return the CPU seconds used by all processes since boot."""
    user, nice, system, _idle, _wait, irq, soft, steal = (
        int(word) for word in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]
    )
    return (user + nice + system + irq + soft + steal) / TICKS_PER_S


@dataclass(slots=True)
class Meter:
    """Measures a `with` block. Set `more_client_cpu_s` to include client child processes."""

    pids: list[int]
    seconds: float = 0.0
    client_cpu_s: float = 0.0
    server_cpu_s: float = 0.0
    other_cpu_s: float = 0.0
    more_client_cpu_s: float = 0.0
    _at: tuple[float, float, float, float] = (0.0, 0.0, 0.0, 0.0)

    def _now(self) -> tuple[float, float, float, float]:
        servers = sum(process_cpu_s(pid) for pid in self.pids)
        return time.monotonic(), time.process_time(), servers, machine_cpu_s()

    def __enter__(self) -> Meter:
        self._at = self._now()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        now = self._now()
        self.seconds, client, self.server_cpu_s, machine = (
            after - before for before, after in zip(self._at, now, strict=True)
        )
        self.client_cpu_s = client + self.more_client_cpu_s
        self.other_cpu_s = machine - self.client_cpu_s - self.server_cpu_s


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of one workload."""

    workload: str
    messages: int
    seconds: float
    client_us: float = 0.0  #: client CPU time per message
    server_us: float = 0.0  #: CPU time of all nodes per message
    other_cores: float = 0.0  #: CPU usage of unrelated processes, in cores
    p50_ms: float = 0.0  #: call or end-to-end latency; 0 if not measured
    p99_ms: float = 0.0
    server_mb: float = 0.0
    sent: int = 0  #: messages published, if producers and consumers run concurrently

    @property
    def rate(self) -> float:
        """Messages per second."""
        return self.messages / self.seconds if self.seconds else 0.0


@dataclass(slots=True)
class Latencies:
    """Durations in seconds, and their percentiles in ms."""

    seconds: list[float] = field(default_factory=list)

    def percentile_ms(self, percent: int) -> float:
        if len(self.seconds) < 2:
            return sum(self.seconds) * 1e3
        return statistics.quantiles(self.seconds, n=100, method="inclusive")[percent - 1] * 1e3


def sample(workload: str, messages: int, meter: Meter, latencies: Latencies) -> Sample:
    """Build a `Sample` from a meter and the call latencies for `messages` messages."""
    each = 1e6 / max(messages, 1)
    return Sample(
        workload=workload,
        messages=messages,
        seconds=meter.seconds,
        client_us=meter.client_cpu_s * each,
        server_us=meter.server_cpu_s * each,
        other_cores=max(0.0, meter.other_cpu_s / meter.seconds) if meter.seconds else 0.0,
        p50_ms=latencies.percentile_ms(50),
        p99_ms=latencies.percentile_ms(99),
        server_mb=sum(resident_mb(pid) for pid in meter.pids),
    )
