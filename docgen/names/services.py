"""Lists HTTP routes, metrics, alerts and settings.

Example:
    route GET /queues/{vhost}/{name}
    metric raftmq_queue_messages gauge
    label raftmq_queue_messages state=ready
    queue argument x-max-length
    policy setting max-length
    limit queues_max
    alert RaftMQDiskFills
    transport option request_timeout float
    result option session_grace float
    url raftmq://h/shop = h:7650 vhost shop user guest
    entry point console_scripts raftmq
"""

import asyncio
import dataclasses
import re
from collections.abc import Iterator
from importlib.metadata import distribution
from types import SimpleNamespace
from typing import Any, get_args, get_origin

import msgspec

from broker.client import parse_url
from broker.config import Config
from broker.core.cluster.counters import Counters
from broker.core.metadata.policies import ALTERNATE
from broker.core.shard.limits import limits_as_dict
from broker.core.shard.opening import initial_limits
from broker.http.app import start_web
from broker.http.metrics import NodeCollector
from broker.wire.settings import RULES
from broker.wire.status import NodeStatus
from docgen.reference.alerts import ROOT
from kombu_transport.config.options import Options
from kombu_transport.results import RaftMQBackend
from kombu_transport.runtime.link import LinkOptions

URLS = (
    "raftmq://h",
    "raftmq://h//",
    "raftmq://h/shop",
    "raftmq://h:7651/shop%2Feast",
    "raftmq://ann:s%40crét@h1,h2:7651,[::1]:7652//",
    "h",
    "h1:7651,h2",
)
OWN_NAMES = frozenset(
    {"le", "shard", "vhost", "queue", "node", "cluster", "version", "peer", "limit"}
    | {"task", "worker", "deploy"}
)
"""Labels whose values depend on the cluster. The values of all other labels are public API."""


def lines() -> Iterator[str]:
    """Yield every line for routes, metrics, settings, alerts, URLs and entry points."""
    yield from asyncio.run(_routes())
    yield from _metrics()
    yield from (f"queue argument x-{name}" for name in RULES)
    yield from (f"policy setting {name}" for name, rule in RULES.items() if rule.in_policies)
    yield f"policy setting {ALTERNATE}"
    limits = initial_limits(Config())
    yield from (f"limit {name}" for name in limits_as_dict(limits))
    alerts = re.findall(r"- alert: (\w+)", (ROOT / "deploy" / "alerts.yml").read_text())
    yield from (f"alert {name}" for name in alerts)
    for word, kind in (("transport", Options), ("result", LinkOptions)):
        for field in msgspec.structs.fields(kind):
            # Every option accepts None, which means that it is unset.
            accepted = bool if field.type == bool | None else field.type
            yield f"{word} option {field.name} {accepted.__name__}"
    yield from (f"result option retry_policy.{name}" for name in RaftMQBackend.retry_policy)
    for url in URLS:
        found = parse_url(url)
        login = f"user {found.user}{' password ' + found.password if found.password else ''}"
        yield f"url {url} = {','.join(found.nodes)} vhost {found.vhost} {login}"
    for entry in distribution("raftmq").entry_points:
        yield f"entry point {entry.group} {entry.name}"


# --- HTTP -----------------------------------------------------------------------------------


async def _routes() -> list[str]:
    """Return the registered routes; a stub engine is enough because no request is made."""
    view = SimpleNamespace(capture_status=None, counters=None, status=None)
    runner = await start_web(view, "127.0.0.1", 0, "127.0.0.1:1")
    try:
        return [
            f"route {route.method} {route.resource.canonical}"
            for route in runner.app.router.routes()
            if route.method != "HEAD"
        ]
    finally:
        await runner.cleanup()


# --- metrics --------------------------------------------------------------------------------


def _metrics() -> Iterator[str]:
    status = _example(NodeStatus)
    for queue in status.queues:
        queue.settings["paused"] = True  # only paused queues export this series
    for queue in status.queues[:1]:  # temporary queues have no series
        status.queues[0] = msgspec.structs.replace(queue, exclusive=False, auto_delete=False)
    for shard in status.tasks.values():
        for worker in shard.workers:
            worker.goodbye = False  # only lost workers export a series
    for session in status.sessions:  # only hung runs and missing features export a series
        session.info["hung"] = [{"task_id": "1", "task": "t", "ran_s": 60}]
        session.info["missing"] = {"feature": ["name"]}
    counters = Counters()
    for field in dataclasses.fields(counters):
        if field.default is None:  # only some nodes report this value
            setattr(counters, field.name, 1.0)
    measured = SimpleNamespace(counters=counters, status=lambda: status)
    for family in NodeCollector(measured).collect():
        name = f"{family.name}_total" if family.type == "counter" else family.name
        yield f"metric {name} {family.type}"
        assert family.samples, f"the example of a status shows nothing of {name}"
        for sample in family.samples:
            for label, value in sample.labels.items():
                shown = "" if label in OWN_NAMES else f"={value}"
                yield f"label {name} {label}{shown}"


def _example(kind: Any) -> Any:
    """Return a sample value of the given type, with one item in each container."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is list:
        return [_example(arguments[0])]
    if origin is tuple:
        return tuple(_example(each) for each in arguments if each is not ...)
    if origin is dict:
        return {_example(arguments[0]): _example(arguments[1])}
    if arguments:  # a union
        return _example(arguments[0])
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        fields = msgspec.structs.fields(kind)
        return kind(**{field.name: _example(field.type) for field in fields})
    return {str: "x", int: 1, float: 1.0, bool: True}.get(kind)
