"""Simulated client that uses every queue feature and can also manage messages as an operator."""

from typing import Any

from broker.client.core import ClientCore
from broker.client.queues.deliveries import FETCH_CONSUMER_ID, Consumer, Delivery
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.protocol import (
    BindQueue,
    Browse,
    DeclareExchange,
    DeclareQueue,
    DeletePolicy,
    MoveMessages,
    PurgeQueue,
    RemoveMessages,
    RevokeTasks,
    SetPolicy,
    WakeMessages,
    headers_of,
    task_key,
)
from broker.wire.commands import Outcome
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS
from broker.wire.task_ends import EndState, TaskEnd, encode_end
from tests.simulation.client import ConfirmCallback, SimClient
from tests.simulation.node import EPOCH_MS
from tests.simulation.rules.finalization import as_published, task_payload
from tests.simulation.rules.ledger import SharedRecords
from tests.simulation.rules.result_client import ResultClient, SharedChords
from tests.simulation.rules.roles import FANOUT, UNCONSUMED, role_of

LATEST_MS = 8000
KEYS = 40
"""Number of distinct task keys; small, so that most revocations match a task."""
_WORKER = {ENDS_TASKS: True, ENDS_REMOVED: True}


class RulesClient(SimClient):
    """Client for the queues in `roles`. With `keeps`, it also browses and manages messages."""

    def __init__(
        self,
        *arguments: Any,
        roles: dict[str, dict[str, Any]],
        travels: SharedRecords,
        choir: SharedChords,
        keeps: bool = False,
        **named: Any,
    ) -> None:
        self.roles, self.travels, self.keeps = roles, travels, keeps
        self.choir = choir
        self.peace = False
        self._can_end = arguments[1].random_stream(f"which consumers of {arguments[0]} end tasks")
        self._tasks = arguments[1].random_stream(f"which messages of {arguments[0]} are tasks")
        super().__init__(*arguments, **named)
        self._world.after(500.0, self._use_results_periodically)
        if keeps:
            self._world.after(1000.0, self._decide_later)

    # --- declarations and consumers -------------------------------------------------------

    def _open_session(self) -> None:
        super()._open_session()
        config = next(iter(self._nodes.values())).config
        self.result_client = ResultClient(
            self.name, self.core, self._chance, self.history, self.choir, config
        )
        self._ask(lambda seq: DeclareExchange(seq, FANOUT, "fanout"))
        for queue, arguments in self.roles.items():
            self._ask(lambda seq, q=queue, a=arguments: DeclareQueue(seq, q, arguments=a))
            if role_of(queue) in ("dead", "dead_too"):
                self._ask(lambda seq, q=queue: BindQueue(seq, q, FANOUT, ""))

    def _ask(self, build: Any) -> None:
        self._declared.append(Call())
        self.core.request(self._declared[-1], build)

    def _consume_declared(self) -> None:
        if self._consumers or not self.consuming or not all(c.done for c in self._declared):
            return
        window = ChannelWindow()
        self.core.consuming.set_prefetch(window, self._prefetch)
        shared = [queue for queue in self.roles if role_of(queue) not in UNCONSUMED]
        for queue in [*self._queues, *shared]:
            self._consume(queue, window)

    def _consume(self, queue: str, window: ChannelWindow) -> None:
        # Consumer priority affects only the order in which consumers are served.
        priority = self._chance.choice([0, 0, 0, 5])
        number = len(self._consumers) + 1
        luck = 0.0 if self.peace else self._can_end.random()
        ends = _WORKER if luck < 0.2 else {ENDS_TASKS: True} if luck < 0.3 else None
        consumer = Consumer(
            number, queue, None, str(number), window, priority=priority, arguments=ends
        )
        self._consumers.append(consumer)
        self.core.consuming.consume(Call(), consumer)

    def start_recovery(self) -> None:
        """Enter the recovery phase, replacing each consumer with one that finalizes tasks."""
        self.peace = True
        for consumer in list(self._consumers):
            if consumer.arguments != _WORKER and consumer.id in self.core.consuming.consumers:
                self.core.consuming.cancel(Call(), consumer)
                self._consume(consumer.queue, consumer.window)

    def _vary(self) -> None:
        """Vary consumption by fetching a single message or replacing a consumer."""
        chance, core = self._chance, self.core
        if chance.random() < 0.5:
            call, queue = Call(), chance.choice([*self.roles, *self._queues])
            call.waiters.append(_FetchCallback(self, core, call))
            core.consuming.get(call, Consumer(FETCH_CONSUMER_ID, queue, None, "", ChannelWindow()))
        elif self._consumers:
            consumer = chance.choice(self._consumers)
            if consumer.id in core.consuming.consumers:
                core.consuming.cancel(Call(), consumer)
                self._consume(consumer.queue, consumer.window)

    def fetched(self, core: ClientCore, delivery: Delivery) -> None:
        """Process a message returned by a fetch."""
        self._record(delivery)
        hold_ms = self._chance.uniform(1, self.hold_ms)
        self._world.after(hold_ms, lambda: self._process(core, delivery))

    # --- publishing -----------------------------------------------------------------------

    def _publish_some(self) -> None:
        chance, core = self._chance, self.core
        if not self.publishes_per_s or self.stopped:
            return
        if core.unanswered < 50 and self.may_publish:
            for _ in range(chance.randrange(1, 6)):
                self._publish_one()
            self._transmit()
        self._publish_later()

    def _publish_one(self) -> None:
        chance = self._chance
        queue = chance.choice([*self.roles, *self._queues])
        options: dict[str, Any] = {}
        if role_of(queue) == "eta" or chance.random() < 0.1:
            due = EPOCH_MS + int(self._world.now) + chance.randrange(-100, LATEST_MS)
            options["not_before_ms"] = due
        if chance.random() < 0.1:
            options["ttl_ms"] = chance.choice([0, 20, 300, 3000])
        if chance.random() < 0.3:
            options["key"] = task_key(str(chance.randrange(KEYS)))
        if chance.random() < 0.1:
            options["dedup_id"] = str(chance.randrange(4))
            options["dedup_ms"] = chance.choice([0, 500, 5000])
        self.publish(queue, chance.choice((0, 0, 0, 5, 9)), options or None)

    def publish(
        self, queue: str, priority: int = 0, options: dict[str, Any] | None = None
    ) -> bytes:
        self._count += 1
        name = f"{self.name}/{self.sessions}/{self._count}"
        payload = name.encode()
        if self._tasks.random() < 0.6:
            payload = task_payload(name, is_awaited=self._tasks.random() < 0.8)
            options = {"key": task_key(name), **(options or {})}
            if "dedup_id" in options:  # two publishes with the same key would count as one task
                options["key"] = task_key(name)
        self.history.published[payload] = queue
        call = Call()
        call.waiters.append(ConfirmCallback(self.history, payload, call))
        self.core.publish(call, "", queue, True, priority, options, payload)
        return payload

    # --- consuming ------------------------------------------------------------------------

    def _process(self, core: ClientCore, delivery: Delivery) -> None:
        if core is not self.core or core.error is not None or self.stopped:
            return
        luck = 1.0 if self.peace else self._chance.random()
        if id := headers_of(delivery.payload).get("id"):
            state = EndState.LOST if delivery.message.ending else EndState(int(luck < 0.3))
            delivery.end = encode_end(TaskEnd("sim", id, state))
        if self._end_begun(delivery):
            pass
        elif luck < 0.15:
            core.consuming.settle((delivery,), Outcome.REQUEUE)
        elif luck < 0.3:
            core.consuming.settle((delivery,), Outcome.DROP)
        else:
            core.consuming.settle((delivery,), Outcome.ACK)
        self._transmit()

    def _record(self, delivery: Delivery) -> None:
        message, history = delivery.message, self.history
        payload = as_published(delivery.payload)
        history.delivered.setdefault(payload, []).append((message.id, message.count))
        if payload not in history.published:
            history.faults.append(
                ("only published messages are delivered", f"{payload!r} was never published")
            )
        key = (message.shard, message.queue, message.id, message.token)
        handed = self.travels.handed.get(key)
        if handed != (self.core.session, message.count):
            text = f"{self.name}, {self.core.session}, gets {key}, handed to {handed}"
            history.faults.append(("every delivery is in the log", text))

    # --- results --------------------------------------------------------------------------

    def _use_results_periodically(self) -> None:
        if self.stopped:
            return
        if self.may_publish and self.core.unanswered < 20:
            self.result_client.act(peace=self.peace)
            if self.consuming and not self.peace and self._chance.random() < 0.3:
                self._vary()
            self._transmit()
        self._world.after(430.0 if self.peace else 270.0, self._use_results_periodically)

    def leave(self) -> None:
        """End the session, notifying the node if the client is connected."""
        self._transmit_operations([self.core.goodbye()])
        self.stopped = True
        self._world.after(50.0, self.unplug)

    # --- managing messages ----------------------------------------------------------------

    def _decide_later(self) -> None:
        if self.stopped:
            return
        if self.may_publish and self.core.unanswered < 10:
            self._decide()
            self._transmit()
        self._world.after(370.0 if self.peace else 250.0, self._decide_later)

    def _decide(self) -> None:
        chance = self._chance
        if self.peace:
            for queue in [*self.roles, *self._queues]:
                self._browse(queue, "parked")
                if role_of(queue) in UNCONSUMED:
                    self._browse(queue, "ready")  # woken messages do not expire
            self._request(lambda seq: DeletePolicy(seq, "p"))
            return
        luck = chance.random()
        queue = chance.choice([*self.roles, *self._queues])
        if luck < 0.1:
            keys = tuple(task_key(str(chance.randrange(KEYS))) for _ in range(3))
            self._request(lambda seq: RevokeTasks(seq, keys))
        elif luck < 0.13:
            self._request(lambda seq: PurgeQueue(seq, queue))
        elif luck < 0.18:
            settings = chance.choice(
                [
                    {"max-length": 2},
                    {"message-ttl": 200},
                    {"max-length": 1, "message-ttl": 2000},
                    {"paused": True},
                ]
            )
            self._request(lambda seq: SetPolicy(seq, "p", "^policed", "queues", 0, settings))
        elif luck < 0.21:
            self._request(lambda seq: DeletePolicy(seq, "p"))
        else:
            self._browse(queue, chance.choice(["ready", "scheduled", "parked", "parked"]))

    def _browse(self, queue: str, state: str) -> None:
        call = Call()
        call.waiters.append(_BrowseCallback(self, queue, call))
        self.core.request(call, lambda seq: Browse(seq, queue, state, None, 5))

    def decide(self, queue: str, ids: tuple[int, ...]) -> None:
        """Remove, wake or move browsed messages, which may have left the queue since."""
        if not ids or self.stopped:
            return
        build: Any
        target = self._chance.choice([*self.roles, "nowhere"])
        action = self._chance.choice(["remove", "wake", "wake", "move", "move"])
        if self.peace:
            consumed = role_of(queue) not in UNCONSUMED
            action, target = "wake" if consumed else "move", self._queues[0]
        match action:
            case "remove":
                build = lambda seq: RemoveMessages(seq, queue, ids)  # noqa: E731
            case "move":
                build = lambda seq: MoveMessages(seq, queue, ids, "", target)  # noqa: E731
            case _:
                build = lambda seq: WakeMessages(seq, queue, ids)  # noqa: E731
        self._request(build)

    def _request(self, build: Any) -> None:
        self.core.request(Call(), build)


class _BrowseCallback:
    """Callback that passes a page of browsed messages to the client."""

    def __init__(self, client: RulesClient, queue: str, call: Call) -> None:
        self._client, self._queue, self._call = client, queue, call

    def set(self) -> None:
        if self._call.error is None:
            messages = self._call.value["messages"]
            self._client.decide(self._queue, tuple(each["id"] for each in messages))


class _FetchCallback:
    """Callback that passes a fetched message to the client."""

    def __init__(self, client: RulesClient, core: ClientCore, call: Call) -> None:
        self._client, self._core, self._call = client, core, call

    def set(self) -> None:
        if self._call.error is None and self._call.value is not None:
            self._client.fetched(self._core, self._call.value)
