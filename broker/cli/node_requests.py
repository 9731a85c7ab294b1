"""HTTP requests that any node of a cluster can answer."""

import click

from broker.cli.addresses import NodeSearch
from broker.cli.commands.status import ADDRESSES_HELP, DEFAULT_URLS
from broker.cli.connection import NoResponse
from broker.cli.contexts import address_option
from broker.cli.http_client import error_text
from broker.cli.progress import ProgressLine

DEFAULT_URL = ",".join(DEFAULT_URLS)
RESPONSE_TIMEOUT_S = 15.0
"""Response timeout. It exceeds the node's own timeout, so that the node's error arrives first."""

url_option = address_option(DEFAULT_URL, ("RAFTMQ_HTTP_URL", "RAFTMQ_URL"), ADDRESSES_HELP)


def request_any_node(url: str, path: str, body: bytes | None = None, method: str = "") -> bytes:
    """Return the response body from the first node that responds. See `fetch` for `method`.

    Raise `click.ClickException` if that node returns an error or no node responds.
    """
    search = NodeSearch([url])
    with ProgressLine() as say:
        say("waiting for the cluster")
        for code, answer in search.responses(path, RESPONSE_TIMEOUT_S, body, method):
            if code == 200:
                return answer
            raise click.ClickException(error_text(code, answer))
    raise NoResponse(search.fault)
