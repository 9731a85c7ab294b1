"""A local HTTP API that records request times, and helpers to measure request rates."""

import threading
import time
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer


class CountingApi(HTTPServer):
    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.calls: list[tuple[float, str]] = []  #: (monotonic time, key), ascending

    def times(self, key: str | None = None) -> list[float]:
        return [at for at, each in self.calls if key in (None, each)]


class _Handler(BaseHTTPRequestHandler):
    server: CountingApi

    def do_GET(self) -> None:
        self.server.calls.append((time.monotonic(), self.path[1:]))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *arguments: object) -> None:
        """Suppress request logging."""


@contextmanager
def counting_api() -> Iterator[CountingApi]:
    with CountingApi() as api:
        thread = threading.Thread(target=api.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield api
        finally:
            api.shutdown()


def max_calls_in_window(times: list[float], window_s: float) -> int:
    """Return the maximum number of calls in any sliding window of `window_s` seconds."""
    return max((bisect_left(times, at + window_s) - n for n, at in enumerate(times)), default=0)


def rate_utilization(times: list[float], starts: int, window_s: float) -> float:
    """Return the utilization of a rate limit of `starts` calls per `window_s` seconds.

    This is the window length divided by the mean time until a slot in the window is reused.
    """
    again = [later - at for at, later in zip(times, times[starts:], strict=False)]
    return window_s * len(again) / sum(again)
