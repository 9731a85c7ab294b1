"""The HTTP server that the tasks await. It also counts them, in the same way for every worker.

/         responds after 50 ms
/reset    sets the count of those responses to zero
/until/N  responds when that count has reached N
"""

import asyncio
import sys
from typing import Any

DELAY_S = 0.05
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class Connection(asyncio.Protocol):
    """A connection whose requests have no body, and are not pipelined."""

    count = 0
    awaited: tuple[int, Any] | None = None  #: a count, and the transport that waits for it

    def connection_made(self, transport: Any) -> None:
        self._transport, self._request = transport, b""

    def data_received(self, data: bytes) -> None:
        self._request += data
        if not self._request.endswith(b"\r\n\r\n"):
            return
        path, self._request = self._request.split(b" ", 2)[1], b""
        if path == b"/":
            asyncio.get_running_loop().call_later(DELAY_S, self._respond)
        elif path == b"/reset":
            Connection.count = 0
            self._transport.write(RESPONSE)
        else:
            Connection.awaited = int(path.removeprefix(b"/until/")), self._transport
            self._report()

    def _respond(self) -> None:
        self._transport.write(RESPONSE)
        Connection.count += 1
        self._report()

    def _report(self) -> None:
        if Connection.awaited and Connection.count >= Connection.awaited[0]:
            Connection.awaited[1].write(RESPONSE)
            Connection.awaited = None


async def serve(port: int) -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(Connection, "127.0.0.1", port, backlog=4096)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1])))
