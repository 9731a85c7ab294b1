"""An HTTP server on 127.0.0.1 that stands in for a chat or heartbeat service."""

import json
import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

SECRET = "T0K3N-s3cr3t"


class Received(NamedTuple):
    at: float
    path: str
    headers: Any
    message: Any  #: None for a GET
    behavior: int | str


class Receiver(ThreadingHTTPServer):
    """Records requests. `behavior` is a status code, "hang", "drip" or "flood"."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.origin = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.url = f"{self.origin}/hooks/{SECRET}"
        self.behavior: int | str = 200
        self.headers: dict[str, str] = {}
        self.requests: list[Received] = []
        self.closing = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.closing.set()
        self.shutdown()
        self.server_close()

    def events(self, subject: str) -> list[dict[str, str]]:
        """Return the accepted events about a subject."""
        messages = [each.message for each in self.requests if each.behavior == 200]
        return [e for m in messages if m for e in m["events"] if e["subject"] == subject]

    def states(self, subject: str) -> list[str]:
        return [each["state"] for each in self.events(subject)]


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        server, behavior = self.server, self.server.behavior
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        message = json.loads(body) if body else None
        server.requests.append(
            Received(time.monotonic(), self.path, self.headers, message, behavior)
        )
        with suppress(OSError):
            self._respond(behavior)

    def do_GET(self) -> None:
        self.do_POST()

    def _respond(self, behavior: int | str) -> None:
        closing = self.server.closing
        if isinstance(behavior, int):
            self.send_response(behavior)
            for header in self.server.headers.items():
                self.send_header(*header)
            self.end_headers()
            error = f"Cannot POST {self.path} {self.headers.get('Authorization', '')}"
            self.wfile.write(b"ok" if behavior == 200 else error.encode())
        elif behavior == "hang":
            closing.wait()
        else:
            start, more = (b"", b" ") if behavior == "drip" else (b" 200 OK\r\n\r\n", b"x" * 65_536)
            self.wfile.write(b"HTTP/1.1" + start)
            while not closing.wait(0.02):
                self.wfile.write(more)

    def log_message(self, format: str, *args: Any) -> None:
        pass
