"""Run a mock bank locally, send 15 payments for each of two accounts, and print a summary."""

import time
from http.server import BaseHTTPRequestHandler, HTTPServer

from examples.api_limits.tasks import pay

PAYMENTS, PER_SECOND, LOCKED_S = 15, 5, 2

paid: dict[str, list[float]] = {"ada": [], "grace": []}
refused = {"too fast": 0, "locked": 0}
locked_until: dict[str, float] = {}


class Bank(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        account, now = self.path[1:], time.monotonic()
        if account == "grace":
            locked_until.setdefault(account, now + LOCKED_S)
        if now < locked_until.get(account, 0):
            self.refuse("locked", locked_until[account] - now)
        elif sum(now - at < 1 for at in paid[account]) >= PER_SECOND:
            self.refuse("too fast", 1)
        else:
            paid[account].append(now)
            self.send_response(200)
        self.end_headers()

    def refuse(self, why: str, seconds: float) -> None:
        refused[why] += 1
        self.send_response(429)
        self.send_header("Retry-After", str(int(seconds) + 1))

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


def main() -> None:
    with HTTPServer(("127.0.0.1", 0), Bank) as bank:
        for account in paid:
            for _ in range(PAYMENTS):
                pay.delay(f"http://127.0.0.1:{bank.server_port}", account=account)
        began = time.monotonic()
        while sum(map(len, paid.values())) < 2 * PAYMENTS:
            bank.handle_request()
    for account, times in paid.items():
        print(f"{account}: {len(times)} payments, the last after {times[-1] - began:.0f} s")
    print(f"rejected: {refused['too fast']} over the rate limit, {refused['locked']} while locked")


if __name__ == "__main__":
    main()
