r"""Looks up the addresses of host names, without making anybody wait for a slow DNS server.

    look_up --a thread for each name--> an answer: kept until the next one
               \--an error, or no answer yet--> the addresses from the last answer are used

There is at most one lookup at a time for each name, and no lookup waits for that of another name.
The addresses of a name are used in turn: after one that failed comes the next.
"""

from __future__ import annotations

import _socket  # the original in C, because gevent and eventlet replace what `socket` has
import errno
import os
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from broker.system.native_threads import start_thread

PATIENCE_S = 0.25
"""How long callers wait for an answer. An answer that comes later is kept for the next caller."""


class Lookup:
    """A lookup of the addresses of one name."""

    __slots__ = ("_late_at", "_on_end", "done", "fault")

    def __init__(self, late_at: float) -> None:
        self.done = False
        self.fault = "no DNS server has answered yet"  #: why it has no answer; "" if it has one
        self._late_at = late_at
        self._on_end: list[Callable[[], None]] = []

    @property
    def left_s(self) -> float:
        """How long callers should still wait for the lookup; 0 if it has ended."""
        return 0.0 if self.done else max(0.0, self._late_at - time.monotonic())

    def tell(self, on_end: Callable[[], None]) -> None:
        """Call `on_end` when the lookup ends, from any thread, perhaps twice."""
        self._on_end.append(on_end)
        if self.done:
            on_end()

    def end(self, fault: str) -> None:
        self.fault, self.done = fault, True
        for on_end in self._on_end:
            on_end()


class Names:
    """The known addresses of names, for all threads of a process, and for its forked children."""

    def __init__(
        self, find: Callable[[str], Sequence[str]] | None = None, *, patience_s: float = PATIENCE_S
    ) -> None:
        """find: returns the addresses of a name, or raises OSError. It may take long."""
        self._find = find or find_addresses
        self._patience_s = patience_s
        self._known: dict[str, list[str]] = {}
        self._failed: dict[tuple[str, int], str] = {}  #: the last address that failed there
        # A forked child has the entries of its parent, but not the threads.
        self._under_way: dict[tuple[int, str], Lookup] = {}

    def look_up(self, host: str, on_end: Callable[[], None]) -> Lookup:
        """Begin to look up a host's addresses, or join the lookup under way. Do not wait for it.

        on_end: called from any thread when the lookup ends; not called if `left_s` of the returned
        lookup is 0.
        """
        lookup = Lookup(time.monotonic() + self._patience_s)
        if numeric(host):
            lookup.end("")
            return lookup
        key = (os.getpid(), host)
        current = self._under_way.setdefault(key, lookup)
        if current is lookup:
            try:
                start_thread(partial(self._ask, key, lookup), "raftmq-names")
            except RuntimeError as error:  # no more threads, or the process ends
                del self._under_way[key]
                lookup.end(str(error))
        if current.left_s:
            current.tell(on_end)
        return current

    def addresses(self, host: str, port: int) -> list[str]:
        """Return the last known addresses, numeric, and the next in turn first."""
        number = numeric(host)
        known = [number] if number else self._known.get(host, [])
        failed = self._failed.get((host, port))
        first = known.index(failed) + 1 if failed in known else 0
        return known[first:] + known[:first]

    def wait(self, host: str, timeout_s: float) -> None:
        """Wait until an address of this host is known. Raise OSError if none is found in time.

        Commands call this before functions that look up names themselves, without a time limit.
        """
        ended = threading.Event()
        lookup = self.look_up(host, ended.set)
        if lookup.left_s:
            ended.wait(timeout_s)
        if not (numeric(host) or self._known.get(host)):
            raise OSError(errno.EHOSTUNREACH, f"cannot find host {host}: {lookup.fault}")

    def failed(self, host: str, port: int, address: str) -> None:
        """Note that no node could be reached at this address, so that the next one comes first."""
        if address != host:
            self._failed[host, port] = address

    def _ask(self, key: tuple[int, str], lookup: Lookup) -> None:
        _, host = key
        fault = "the name has no address"
        try:
            found = list(self._find(host))
            if found:
                self._known[host] = found
                fault = ""
        except (OSError, ValueError) as error:  # ValueError: no host can have this name
            fault = getattr(error, "strerror", None) or str(error)
        finally:
            del self._under_way[key]
            lookup.end(fault)


def find_addresses(host: str) -> list[str]:
    """Return the addresses that the system finds, in its order. This may take many seconds."""
    found = _socket.getaddrinfo(host, None, 0, _socket.SOCK_STREAM)
    return list(dict.fromkeys(_text(address) for *_, address in found))


def numeric(host: str) -> str:
    """Return the numeric address that `host` is; "" if it is a name."""
    try:
        found = _socket.getaddrinfo(host, None, 0, _socket.SOCK_STREAM, 0, _socket.AI_NUMERICHOST)
    except (OSError, ValueError):
        return ""
    return _text(found[0][4])


def _text(address: Sequence[Any]) -> str:
    """Return an address as text. Link-local IPv6 addresses need the number of their interface."""
    return f"{address[0]}%{address[3]}" if len(address) == 4 and address[3] else str(address[0])


NAMES = Names()
"""The names that this process has looked up."""
