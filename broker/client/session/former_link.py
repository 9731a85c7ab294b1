"""Keeps a connection open after its session has left it, until the session has resumed.

A node treats a closed connection as a crash. The close could reach it even though the client
cannot, for example if packets are lost in one direction or the node is suspended.
"""

from contextlib import suppress
from typing import Final

from broker.client.session.link import Link
from broker.protocol import Beat, ProtocolError, decode_answers

RECOVERED_MS: Final = 15_000
"""Time for which the connection stays open after its node has become available again.

A client that still cannot resume, perhaps because a certificate has expired, must not keep its
session alive indefinitely.
"""


class FormerLink:
    """The link that last carried a session. Its messages are discarded."""

    def __init__(self) -> None:
        self.link: Link | None = None
        self._closes_ms = 0

    def keep(self, link: Link) -> None:
        self.close()
        self.link = link

    def poll(self, now_ms: int) -> None:
        if (link := self.link) is None:
            return
        link.poll_events()
        while (frame := link.receive()) is not None:
            with suppress(ProtocolError):
                for beat in (each for each in decode_answers(frame) if type(each) is Beat):
                    if not beat.serving:
                        self._closes_ms = 0
                    elif not self._closes_ms:
                        self._closes_ms = now_ms + RECOVERED_MS
                    elif now_ms >= self._closes_ms:
                        self.close()
                        return
        if link.down:
            self.close()

    def close(self) -> None:
        if self.link is not None:
            self.link.close()
        self.link, self._closes_ms = None, 0
