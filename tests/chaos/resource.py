"""The register that the locks protect, served over a Unix socket, one request per line.

read LOCK TOKEN            -> the number
write LOCK TOKEN NUMBER    -> taken | refused
"""

import socket
import socketserver
import threading
from pathlib import Path

from tests.chaos.histories.register import FencedRegister
from tests.chaos.log import now_ms

TIMEOUT_S = 30.0


class Resource:
    """Serves a register from threads of this process until closed."""

    def __init__(self, path: Path) -> None:
        self.register = FencedRegister()
        self.path = path
        lock, register = threading.Lock(), self.register

        class Asked(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                try:
                    for line in self.rfile:
                        with lock:
                            answer = _answer(register, line.decode().split())
                        self.wfile.write(f"{answer}\n".encode())
                except OSError:
                    pass  # the locker was killed

        class Server(socketserver.ThreadingUnixStreamServer):
            daemon_threads = True
            request_queue_size = 256  # all clients of a locker connect together

        self._server = Server(str(path), Asked)
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join(TIMEOUT_S)


def _answer(register: FencedRegister, words: list[str]) -> object:
    match words:
        case ["read", lock, token]:
            return register.read(lock, int(token))
        case ["write", lock, token, number]:
            taken = register.write(lock, "", int(token), int(number), at=now_ms(), valid=False)
            return "taken" if taken else "refused"
        case _:
            raise AssertionError(words)


class RemoteRegister:
    """A locker's connection to the register. Not thread-safe."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(TIMEOUT_S)
        self._socket.connect(path)
        self._file = self._socket.makefile("rw")

    def read(self, lock: str, token: int) -> int:
        return int(self._ask(f"read {lock} {token}"))

    def write(self, lock: str, token: int, number: int) -> bool:
        return self._ask(f"write {lock} {token} {number}") == "taken"

    def _ask(self, question: str) -> str:
        self._file.write(question + "\n")
        self._file.flush()
        return self._file.readline().strip()
