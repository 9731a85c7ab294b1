"""Gathers the warnings about schedules for `raftmq doctor`."""

from http import HTTPStatus
from urllib.parse import urlencode

import msgspec

from broker.actions.tasks.list_schedules import ListScheduleWarnings
from broker.cli.addresses import NodeSearch
from broker.cli.http_client import error_text
from broker.cli.node_requests import RESPONSE_TIMEOUT_S
from broker.errors import AccessRefused, RaftMQError
from broker.health.rules import ScheduleWarning
from broker.health.schedules import checked_vhosts, unchecked_warning
from broker.wire.status import NodeStatus
lazy from broker.client import Client


def read_own_warnings(client: Client) -> list[ScheduleWarning] | None:
    """Check the client's virtual host. Return None if a node must do so, because of the role."""
    try:
        return ListScheduleWarnings().act(client)
    except AccessRefused:
        return None
    except RaftMQError as error:
        return [unchecked_warning(client.address.vhost, str(error))]


def gather_warnings(
    url: str, status: NodeStatus, vhost: str, own: list[ScheduleWarning] | None
) -> list[ScheduleWarning]:
    """Return the warnings of all virtual hosts, given the result of `read_own_warnings`."""
    vhosts, warnings = checked_vhosts(status)
    asked = ([vhost] if own is None else []) + [each for each in vhosts if each != vhost]
    for each in asked if status.ready else ():
        search, query = NodeSearch([url]), urlencode({"vhost": each})
        path = f"{ListScheduleWarnings.path}?{query}"
        code, answer = next(search.responses(path, RESPONSE_TIMEOUT_S), (0, b""))
        if code == HTTPStatus.OK:
            warnings += msgspec.json.decode(answer, type=list[ScheduleWarning])
        elif code != HTTPStatus.FORBIDDEN:
            why = error_text(code, answer) if code else search.fault
            warnings.append(unchecked_warning("/", why))
            break  # the others would each wait for the same error
    return (own or []) + warnings
