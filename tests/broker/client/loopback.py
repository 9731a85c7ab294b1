"""A single-threaded fake node on a real socket, with in-memory queues, for one client at a time.

It confirms publishes, stores them by routing key, and delivers them to that queue's consumers
within their windows. Use it to test sockets, threads and processes, not broker semantics.
"""

import threading
import time
from collections import deque
from typing import Any

import zmq

from broker.protocol import (
    AnyAnswer,
    Beat,
    Cancel,
    Confirmed,
    Consume,
    DeclareQueue,
    Denied,
    Fetched,
    FetchMessage,
    FindTasks,
    GetResults,
    Goodbye,
    Hello,
    Inspect,
    MessageDelivery,
    Publish,
    PutResult,
    RefusedAnswer,
    Replied,
    SettleMessages,
    WatchResults,
    Welcome,
    decode_operations,
    encode_answer,
    join_answers,
)
from broker.wire.commands import Outcome
from broker.wire.features import NEWEST
from tests.support.ports import free_port


class Loopback:
    """A context manager that runs the fake node at `url`."""

    def __init__(self, port: int | None = None, *, expire: bool = False) -> None:
        self.resumed = 0
        self.goodbyes = 0
        self.published: list[bytes] = []
        self.declared: list[DeclareQueue] = []
        self.settled: list[int] = []
        self.mute = False  #: read requests but send no replies
        self.still = False  #: stop reading until cleared
        self.expire = expire  #: deny every session resumption
        self.nearer = ""  #: nearer node to advertise in a heartbeat after each publish
        self.why = ""  #: reason for unavailability, sent in a heartbeat after each publish
        self.refuse: dict[str, int] = {}  #: rejection code by routing key
        self.refused_watches = 0  #: number of upcoming watch requests to reject
        self.watched: list[str] = []
        self.stored: dict[str, list[bytes]] = {}  #: all values stored under each key
        self.enabled = 0  #: the feature level that it reports for its cluster
        self.levels = {"feature": NEWEST}  #: the feature levels in its `Welcome`
        self.refused_puts = 0  #: number of upcoming result writes to reject
        self._context = zmq.Context()
        self._socket: Any = self._context.socket(zmq.ROUTER)
        self._socket.linger = 0
        self.port = port or free_port()
        self._socket.bind(f"tcp://127.0.0.1:{self.port}")
        self.url = f"raftmq://127.0.0.1:{self.port}//"
        self._queues: dict[str, deque[bytes]] = {}
        self._consumers: list[list[Any]] = []  # queue, id, window, held, identity
        self._held: dict[int, list[Any]] = {}
        self._ids = 0
        self._by_token: dict[bytes, int] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)

    @property
    def sessions(self) -> int:
        """Number of sessions opened."""
        return len(self._by_token)

    def __enter__(self) -> Loopback:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(5)
        self._socket.close(0)
        self._context.term()

    def _serve(self) -> None:
        while not self._stop.is_set():
            if self.still:
                time.sleep(0.005)
                continue
            if not self._socket.poll(20) or self.still:
                continue
            identity, data = self._socket.recv_multipart()
            if self.mute:
                continue
            answers: list[AnyAnswer] = []
            for op in decode_operations(data).operations:
                self._operate(op, identity, answers)
            self._deliver(answers, identity)
            if answers:
                frame = join_answers(map(encode_answer, answers))
                self._socket.send_multipart([identity, frame])

    def _operate(self, op: Any, identity: bytes, answers: list[AnyAnswer]) -> None:
        match op:
            case Hello():
                if op.session and self.expire:
                    answers.append(Denied(320, "the session is over"))
                    return
                self.resumed += bool(op.session)
                # Like a real node, return the same session to a client that repeats its Hello.
                session = op.session or self._by_token.setdefault(op.token, self.sessions + 1)
                answers.append(
                    Welcome(session, op.token, 1, "loop", 1, 5000, 1 << 20, [], **self.levels)
                )
                answers.append(Beat(True, enabled=self.enabled))
            case Goodbye():
                self.goodbyes += 1
            case Publish() if op.routing_key in self.refuse:
                answers.append(RefusedAnswer(op.seq, self.refuse[op.routing_key], "no"))
            case Publish():
                self.published.append(op.payload)
                self._queues.setdefault(op.routing_key, deque()).append(op.payload)
                answers.append(Confirmed((op.seq,)))
                if self.why:
                    answers.append(Beat(False, why=self.why))
                if self.nearer:
                    answers.append(Beat(True, self.nearer))
            case Consume():
                self._consumers.append([op.queue, op.consumer, op.window, 0, identity])
                answers.append(Replied(op.seq, (1, 1)))
            case Cancel():
                self._consumers = [each for each in self._consumers if each[1] != op.consumer]
                answers.append(Confirmed((op.seq,)))
            case SettleMessages():
                for id in op.ids:
                    consumer = self._held.pop(id, None)
                    if consumer is not None:
                        consumer[3] -= 1
                    if op.outcome == Outcome.ACK:
                        self.settled.append(id)
                answers.append(Confirmed((op.seq,)))
            case FetchMessage():
                ready = self._queues.get(op.queue)
                if ready:
                    self._ids += 1
                    body = ready.popleft()
                    answers.append(
                        Fetched(op.seq, 1, 1, self._ids, 1, len(ready), "", op.queue, 0, body)
                    )
                else:
                    answers.append(Replied(op.seq, None))
            case DeclareQueue():
                self.declared.append(op)
                answers.append(Replied(op.seq, (op.name, 0, 0)))
            case PutResult() if self.refused_puts:
                self.refused_puts -= 1
                answers.append(RefusedAnswer(op.seq, 506, "the store is full"))
            case PutResult():
                self.stored.setdefault(op.key, []).append(op.value)
                answers.append(Replied(op.seq, True))
            case GetResults():
                newest = [self.stored.get(key, [None])[-1] for key in op.keys]
                answers.append(Replied(op.seq, newest))
            case WatchResults() if self.refused_watches:
                self.refused_watches -= 1
                answers.append(RefusedAnswer(op.seq, 506, "too many"))
            case WatchResults():  # always reports the results as missing
                self.watched += op.keys
                answers.append(Replied(op.seq, [(1, 1, 0, None) for _ in op.keys]))
            case FindTasks():  # always finds no tasks
                answers.append(Replied(op.seq, []))
            case Inspect(what="nothing"):
                pass
            case _:
                answers.append(Confirmed((op.seq,)))

    def _deliver(self, answers: list[AnyAnswer], identity: bytes) -> None:
        for consumer in self._consumers:
            queue, id, window, _, owner = consumer
            ready = self._queues.get(queue)
            while owner == identity and ready and consumer[3] < window:
                self._ids += 1
                consumer[3] += 1
                self._held[self._ids] = consumer
                body = ready.popleft()
                answers.append(MessageDelivery(1, 1, id, 1, self._ids, 1, "", queue, 0, body))
