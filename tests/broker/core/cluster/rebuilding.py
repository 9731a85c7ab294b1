"""Rebuilds nodes of an in-process cluster, as their processes would."""

import itertools

from broker.core.cluster.members.identity import (
    JoinAsk,
    decode_join_response,
    encode_join,
    founding_identity,
)
from broker.wire.peers import Cause, RebuildRequest
from raftlog.memory_store import MemoryStore
from tests.broker.core.cluster.membership import is_settled

_disks = itertools.count()


def join_response(nodes, at, ask):
    charter = founding_identity(nodes.configs[at])
    return decode_join_response(nodes.engines[at].handle_join_request(encode_join(ask), charter))


def request_rebuild(nodes, name, cause=Cause.EMPTY, *, old_disk=None, at=None):
    """Repeat a request for 15 s or until it is decided, and return the last response."""
    if old_disk is None:
        old_disk = b"" if cause is Cause.EMPTY else nodes.disks[name].disk_id
    ask = JoinAsk(name, rebuild=RebuildRequest(cause, b"new disk %d" % next(_disks), old_disk))
    at = at or next(other for other in nodes.engines if other != name)
    for _ in range(30):
        answer = join_response(nodes, at, ask)
        if answer.charter is not None or answer.final:
            break
        nodes.run(10)
    return answer


def start_rebuild(nodes, name, cause=Cause.EMPTY):
    """Stop a node, and start it with a new directory once that is granted."""
    nodes.engines.pop(name, None)
    answer = request_rebuild(nodes, name, cause)
    assert answer.charter is not None, answer.text
    nodes.disks[name] = MemoryStore({}, answer.charter.disk)
    nodes.incarnations[answer.charter.disk] = answer.charter.incarnation
    return nodes.start(name)


def wait_until_whole(nodes, tolerated=1):
    def is_whole():
        statuses = [engine.status() for engine in nodes.engines.values()]
        return all(each.ready and each.failures_tolerated == tolerated for each in statuses)

    nodes.run_until(lambda: is_settled(nodes) and is_whole(), 1200)


def rebuild(nodes, name, cause=Cause.EMPTY, tolerated=1):
    engine = start_rebuild(nodes, name, cause)
    wait_until_whole(nodes, tolerated)
    return engine


def incarnation_of(nodes, name, at="n1"):
    return next(each.incarnation for each in nodes.engines[at].members().nodes if each.node == name)
