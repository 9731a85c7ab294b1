"""Runner for golden scripts, which list a data shard's entries and the expected effects.

    # comment
    publish 8.1 q1          one command per line; the lines of a block form one entry
    publish 8.2 q1          S.N: session and seq; q1: queue 1; M: message as index.offset
    run 9.1 q1 M            the session starts the at-most-once task of M; `done` finishes it
    at 5000                 before the commands: the time in ms of this and later entries
    list q1                 a query: see message_script.py, result_script.py, lock_script.py,
                            cache_script.py
    ----
    confirm 8.1             the effects, in order
    ...

Blocks are separated by blank lines. `REWRITE=1 pytest tests/broker/core/shard` writes the actual
output to the files; review that diff as carefully as code.
"""

from collections.abc import Callable
from pathlib import Path

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.cache import Written
from broker.wire.commands import command_id, index_of, offset_of
from broker.wire.queues import Ending
from tests.broker.core.shard import cache_script, lock_script, message_script, result_script

_FLAGS = {"durable": c.QueueFlag.DURABLE, "auto_delete": c.QueueFlag.AUTO_DELETE}


def run(path: Path, *, rewrite: bool) -> tuple[str, str]:
    """Run a script and return its stored text and its text with the actual output."""
    text = path.read_text()
    runner = Runner()
    blocks = [runner.block(block) for block in text.strip().split("\n\n")]
    result = "\n\n".join(blocks) + "\n"
    if rewrite:
        path.write_text(result)
        return result, result
    return text, result


class Runner:
    def __init__(self) -> None:
        limits = Limits(
            ready_per_queue_max=5,
            consumers_per_session_max=3,
            results_per_shard_max=8,
            parts_per_chord_max=3,
            locks_per_shard_max=6,
            lock_waiters_per_shard_max=4,
            leases_per_session_max=2,
            dedup_ids_per_queue_max=3,
            cache_keys_per_shard_max=5,
            cache_sessions_per_shard_max=3,
            cache_rights_per_session_max=2,
        )
        self._make: Callable[[], ShardMachine] = lambda: ShardMachine(
            MACHINES, shard=1, shards=2, limits=limits, place=lambda vhost, name: 1
        )
        self._machine = self._make()
        self._index = 0
        self._now_ms = 0

    def block(self, text: str) -> str:
        lines = text.split("\n")
        if "----" in lines:
            lines = lines[: lines.index("----")]
        asked = [line for line in lines if line and not line.startswith("#")]
        if not asked:
            return text
        return "\n".join([*lines, "----", *(self._entry(asked) or ["(nothing)"])])

    def _entry(self, lines: list[str]) -> list[str]:
        if lines[0].startswith("show "):
            return self._show(int(lines[0].split()[1][1:]))
        if lines[0].split()[0] in ("key", "chord"):
            return [result_script.run_query(self._machine, *line.split()) for line in lines]
        if lines[0].split()[0] in message_script.QUERIES:
            outputs = [message_script.run_query(self._machine, *line.split()) for line in lines]
            return [line for output in outputs for line in output]
        for of_kind in (lock_script, cache_script):
            if lines[0].split()[0] in of_kind.LOOKS:
                outputs = [of_kind.run_query(self._machine, *line.split()) for line in lines]
                return [line for output in outputs for line in output]
        if lines == ["restart"]:
            snapshot = self._machine.snapshot()
            self._machine = self._make()
            self._machine.restore(snapshot)
            return [f"at {self._machine.applied}"]
        self._index += 1
        if lines[0].startswith("at "):
            self._now_ms = int(lines.pop(0).split()[1])
        commands = [parse(line) for line in lines]
        effects = self._machine.apply(self._index, self._now_ms, commands)
        self._machine.check()
        return [show(effect) for effect in effects]

    def _show(self, queue: int) -> list[str]:
        ready, checked_out, consumers = self._machine[QueueMachine].view.counts(queue)
        ids = sorted(self._machine[QueueMachine].view.messages(queue))
        messages = " ".join(map(message, ids)) or "none"
        return [f"ready={ready} out={checked_out} consumers={consumers} messages: {messages}"]


def parse(line: str) -> c.AnyCommand:
    verb, *words = line.split()
    named = dict(word.split("=") for word in words if "=" in word)
    plain = [word for word in words if "=" not in word]
    if verb == "create":
        flags = sum(_FLAGS[word] for word in plain[1:])
        settings = message_script.settings_from(named)
        return c.QueueCreate(_queue(plain[0]), flags, None, settings)
    if verb == "tick":
        return c.Tick()
    if verb == "retire":
        return c.Retire(_queue(plain[0]))
    if verb == "down":
        return c.SessionDown(int(plain[0]))
    if verb == "lapse":
        return c.LeaseExpire(int(plain[0]), int(plain[1]), int(named["renewals"]))
    if verb in ("transferred", "configure"):
        return message_script.parse(verb, (0, 0, 0), plain, named)
    if verb in cache_script.UPKEEP:
        return cache_script.parse_upkeep(verb, plain, named)
    session, seq = map(int, plain.pop(0).split("."))
    head = (session, seq, int(named.get("floor", 0)))
    match verb:
        case "publish":
            priority = int(named.get("priority", 0))
            options, body = message_script.options_from(named), bytes(int(named.get("size", 0)))
            return c.Enqueue(*head, tuple(map(_queue, plain)), "", "", priority, options, body)
        case "subscribe":
            consumer, queue = int(plain[0]), _queue(plain[1])
            exclusive, priority = "exclusive" in plain, int(named.get("priority", 0))
            window = int(named["window"])
            return c.Subscribe(*head, consumer, queue, window, exclusive, priority)
        case "unsubscribe":
            return c.Unsubscribe(*head, int(plain[0]))
        case "credit":
            return c.Credit(*head, int(plain[0]), int(named["window"]))
        case "ack" | "requeue" | "drop" | "release" | "run" | "done":
            outcome = c.Outcome[{"run": "BEGUN", "done": "ENDED"}.get(verb, verb.upper())]
            return c.Settle(*head, _queue(plain[0]), outcome, tuple(map(_id, plain[1:])))
        case "settle":
            ids = tuple(map(_id, plain[1:]))
            return c.Settle(*head, _queue(plain[0]), int(named["outcome"]), ids)
        case "attach":
            held = [word.split(":") for word in plain]
            return c.Attach(*head, tuple((_queue(queue), _id(id)) for queue, id in held))
        case "fetch":
            return c.Fetch(*head, _queue(plain[0]))
        case "purge":
            return c.Purge(*head, _queue(plain[0]))
        case "delete":
            return c.QueueDrop(*head, _queue(plain[0]), "if_unused" in plain, "if_empty" in plain)
        case "count":
            return c.Count(*head, _queue(plain[0]))
        case _ if verb in message_script.VERBS:
            return message_script.parse(verb, head, plain, named)
        case _ if verb in result_script.VERBS:
            return result_script.parse(verb, head, plain, named)
        case _ if verb in lock_script.VERBS:
            return lock_script.parse(verb, head, plain, named)
        case _ if verb in cache_script.VERBS:
            return cache_script.parse(verb, head, plain, named)
    raise ValueError(f"no such command: {line}")


def show(effect: e.Effect) -> str:
    match effect:
        case e.Deliver():
            return (
                f"deliver {message(effect.id)} of q{effect.queue} to {effect.session}"
                f" consumer {effect.consumer}, time {effect.count}"
                f"{', ' + Ending(effect.ending).name.lower() if effect.ending else ''}"
            )
        case e.MessageFetched():
            return (
                f"fetched {effect.session}.{effect.seq}: {message(effect.id)} of q{effect.queue},"
                f" time {effect.count}, {effect.ready} ready"
            )
        case e.Confirm():
            return f"confirm {effect.session}.{effect.seq}"
        case e.Reply(value=Written()):
            return f"reply {effect.session}.{effect.seq}: {cache_script.show(effect.value)}"
        case e.Reply():
            return f"reply {effect.session}.{effect.seq}: {effect.value}"
        case e.Refuse():
            return f"refuse {effect.session}.{effect.seq}: {int(effect.code)} {effect.text}"
        case e.Misrouted():
            return f"misrouted {effect.session}.{effect.seq}"
        case e.ConsumerEnded():
            return f"cancelled {effect.session} consumer {effect.consumer}"
        case e.QueueUnused():
            return f"unused q{effect.queue}"
        case e.TransferStarted():
            return f"transfer {effect.number}"
        case e.QueueExpired():
            return f"expired q{effect.queue}"
        case e.Retired():
            return f"retired q{effect.queue}"
        case e.ValueStored():
            return result_script.show(effect)
        case e.LockNotification():
            return lock_script.show(effect)
    return repr(effect)


def message(id: int) -> str:
    return f"{index_of(id)}.{offset_of(id)}"


def _id(word: str) -> int:
    index, offset = map(int, word.split("."))
    return command_id(index, offset)


def _queue(word: str) -> int:
    return int(word.removeprefix("q"))
