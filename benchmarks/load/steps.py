"""Locust load shape that doubles the users every 20 s, up to 64, to find where latency rises.

    locust -f benchmarks/load/locustfile.py,benchmarks/load/steps.py --headless --host ...

Prints a summary line after each step. Locust's web UI charts the same data.
"""

from locust import LoadTestShape

STEP_S = 20.0
USERS_MAX = 64
SHOWN = {"publish": "confirmed", "consume": "end to end"}


class Doubling(LoadTestShape):
    """A load shape that doubles the users in each step. Half publish and half consume."""

    users = 2

    def tick(self) -> tuple[int, float] | None:
        """Return the user count and spawn rate, or None to end the run."""
        if self.get_run_time() < STEP_S:
            return self.users, self.users
        self._show()
        self.reset_time()
        self.users *= 2
        return (self.users, self.users) if self.users <= USERS_MAX else None

    def _show(self) -> None:
        assert self.runner is not None
        cells = [f"{self.users:>3} users"]
        for kind, name in SHOWN.items():
            seen = self.runner.stats.get(name, kind)
            median = seen.get_current_response_time_percentile(0.5) or 0
            cells.append(f"{kind} {seen.current_rps:7,.0f}/s, median {median:7,.1f} ms")
        print("   ".join(cells), flush=True)
