"""Asks any node of a cluster over HTTP."""

from __future__ import annotations

import click
import msgspec

from broker.cli.addresses import NodeSearch
from broker.cli.commands.status import ADDRESSES_HELP, DEFAULT_URLS
from broker.cli.connection import NoAnswer
from broker.cli.contexts import address_option
from broker.cli.progress import ProgressLine

DEFAULT_URL = ",".join(DEFAULT_URLS)
ANSWER_S = 15.0
"""Longest time to wait for an answer. A node itself gives up earlier."""

url_option = address_option(DEFAULT_URL, ("RAFTMQ_HTTP_URL", "RAFTMQ_URL"), ADDRESSES_HELP)


def ask(url: str, path: str, body: bytes | None = None) -> bytes:
    """Return the answer of the first node that answers; with a body, send a POST.

    Any other outcome ends the command with an error.
    """
    search = NodeSearch([url])
    with ProgressLine() as say:
        say("waiting for the cluster")
        for code, answer in search.answers(path, ANSWER_S, body):
            if code == 200:
                return answer
            raise click.ClickException(_error(answer, code))
    raise NoAnswer(search.fault)


def _error(answer: bytes, code: int) -> str:
    try:
        return msgspec.json.decode(answer, type=dict[str, str])["error"]
    except (msgspec.DecodeError, KeyError):
        return f"the node answered with HTTP status {code}"
