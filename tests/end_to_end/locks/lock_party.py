"""A remote-controlled lock client process that a test can suspend or kill.

    with Party(cluster.url) as party:
        token = party.do("acquire", "stock", ttl=1.0)
        party.begin("acquire", "other")     # does not wait for the result
        party.answer()                      # waits for the result

If a call raises an exception in the process, the test gets `Failed` with the name of its type.
"""

import json
import os
import queue
import signal
import sys
import threading
import traceback
from typing import Any

from broker.client import Client, Lock
from tests.support.cluster import NODES, ROOT, python_environment

ANSWER_S = 40.0


class Failed(AssertionError):
    """A call raised an exception in the client process. `kind` is its type's name."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(f"{kind}: {text}")
        self.kind = kind
        self.text = text


class LockProcess:
    """The test's handle on the client process."""

    def __init__(self, url: str) -> None:
        (given, say), (hear, said) = os.pipe(), os.pipe()
        self._say, self._hear = open(say, "w"), open(hear)  # noqa: SIM115  closed in the end
        with open(given, "rb") as input, open(said, "wb") as output:
            self.process = NODES.start(
                [sys.executable, "-m", "tests.end_to_end.locks.lock_party", url],
                cwd=ROOT,
                env=python_environment(),
                input=input,
                output=output,
                errors=sys.__stderr__,
            )
        self._answers: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._listen, daemon=True).start()
        self.session = int(self.answer())

    def _listen(self) -> None:
        with self._hear:
            for line in self._hear:
                self._answers.put(line)

    def __enter__(self) -> LockProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._say.close()

    def begin(self, act: str, *arguments: Any, **named: Any) -> None:
        self._say.write(json.dumps([act, arguments, named]) + "\n")
        self._say.flush()

    def answer(self, timeout_s: float = ANSWER_S) -> Any:
        """Return the result of the oldest outstanding call."""
        try:
            kind, value = json.loads(self._answers.get(timeout=timeout_s))
        except queue.Empty:
            raise AssertionError(
                f"the lock client did not respond within {timeout_s:g} s"
            ) from None
        if kind != "value":
            raise Failed(kind, value)
        return value

    def has_answered(self) -> bool:
        return not self._answers.empty()

    def do(self, act: str, *arguments: Any, **named: Any) -> Any:
        self.begin(act, *arguments, **named)
        return self.answer()

    def stop(self) -> None:
        """Suspend the process with SIGSTOP."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.process.kill()
        self.process.wait(10)


class _LockCommands:
    """The commands that the client process executes."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.locks: dict[str, Lock] = {}
        self.lost: list[str] = []

    def acquire(
        self, name: str, mode: str = "exclusive", wait: float | None = None, **how: Any
    ) -> int:
        """Acquire a lock through a new `Lock` object, even if the name is already held."""
        lock = self.client.lock(
            name, mode, on_lost=lambda lock, reason: self.lost.append(reason), **how
        )
        token = lock.acquire(wait)
        self.locks[name] = lock
        return token

    def release(self, name: str) -> None:
        self.locks[name].release()

    def upgrade(self, name: str, wait: float | None = None) -> int:
        return self.locks[name].upgrade(wait)

    def downgrade(self, name: str) -> int:
        return self.locks[name].downgrade()

    def check(self, name: str) -> int:
        return self.locks[name].check()

    def state(self, name: str) -> str:
        return self.locks[name].state.value

    def heard(self) -> list[str]:
        return self.lost


def main() -> None:
    with Client(sys.argv[1], timeout=20, connect_timeout=20, reconnect=60) as client:
        print(json.dumps(["value", client.session]), flush=True)
        inside = _LockCommands(client)
        for line in sys.stdin:
            act, arguments, named = json.loads(line)
            try:
                answer = ["value", getattr(inside, act)(*arguments, **named)]
            except Exception as error:  # noqa: BLE001 - reported to the test
                traceback.print_exc()
                answer = [type(error).__name__, str(error)]
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
