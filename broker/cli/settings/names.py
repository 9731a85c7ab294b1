"""The names of all RAFTMQ_ variables, and suggestions for misspelled ones."""

import re
from collections.abc import Iterable
from difflib import SequenceMatcher

import click

PREFIX = "RAFTMQ_"
PERMANENT_SETTINGS = (
    *("node_id", "cluster_nodes", "cluster_name", "join", "data_dir"),
    *("shards", "replication_factor"),
)
"""The `Config` fields that cannot be changed after a node's first start."""
JOINING = ("cluster_nodes", "cluster_name", "shards", "replication_factor")
"""The permanent settings that a joining node receives from the cluster."""

NON_OPTION_VARIABLES = frozenset(
    {
        "RAFTMQ_ENV_FILE",  # read before any option
        "RAFTMQ_CA",  # broker/security/tls.py
        "RAFTMQ_USER",  # client credentials
        "RAFTMQ_PASSWORD",
        "RAFTMQ_PASSWORD_FILE",
        "RAFTMQ_IMAGE",  # deploy/compose.yaml
        "RAFTMQ_CONTAINERS_DIR",  # deploy/test_containers.sh
        "RAFTMQ_DEMO_URL",
        "RAFTMQ_DEMO_FILE",
        "RAFTMQ_BENCH_URL",
        "RAFTMQ_TEST_URL",
        "RAFTMQ_TEST_CELERY",
        "RAFTMQ_TEST_LINES",
        "RAFTMQ_TEST_READY",
    }
)
"""Variables that are read by other parts of the project rather than by an option."""

_SERVICE = re.compile(
    r"RAFTMQ(_\w+)?_(SERVICE_HOST|SERVICE_PORT(_\w+)?"
    r"|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?|ENV_\w+)"
)
_ADDRESS = re.compile(r"(tcp|udp|sctp)://\S+")
_ALIKE = 0.65  #: minimum similarity of two words in the same position
_ALIKE_IN_PART = 0.8  #: minimum similarity of words if the names differ in word count
_ALIKE_JOINED = 0.85  #: minimum similarity of whole names, ignoring underscores
_UNRELATED = (False, 0, 0.0)


def is_injected_service_variable(name: str, value: str) -> bool:
    """Return whether Kubernetes or Docker injected a variable for a service named `raftmq`."""
    if _SERVICE.fullmatch(name):
        return True
    if name == "RAFTMQ_NAME":
        return value.startswith("/")
    return name.startswith(PREFIX) and name.endswith("PORT") and bool(_ADDRESS.fullmatch(value))


def variables_of(command: click.Command) -> dict[str, click.Option]:
    """Return a command's own options, keyed by the environment variables that set them."""
    return {
        name: param
        for param in command.params
        if isinstance(param, click.Option) and param.envvar
        for name in ([param.envvar] if isinstance(param.envvar, str) else param.envvar)
    }


def names_of(command: click.Command) -> set[str]:
    """Return the variables that a command and its subcommands read."""
    names = set(variables_of(command))
    if isinstance(command, click.Group):
        names.update(*map(names_of, command.commands.values()))
    return names


def nearest(name: str, known: Iterable[str]) -> str:
    """Return the most similar known name, or "" if none is close enough."""
    typed = _words(name)
    if not typed:
        return ""
    likeness, best = max((_similarity(typed, _words(other)), other) for other in known)
    return best if likeness > _UNRELATED else ""


def _words(name: str) -> list[str]:
    """Split a variable name into words, dropping the RAFTMQ_ prefix even if it is misspelled."""
    text = re.sub(r"^RAFT_?MQ_*", "", name.upper().replace("-", "_"))
    return [word for word in text.split("_") if word]


def _similarity(typed: list[str], other: list[str]) -> tuple[bool, int, float]:
    """Return a sort key that grows with similarity, or `_UNRELATED` for unrelated names."""
    joined = _ratio("".join(typed), "".join(other))
    if joined >= _ALIKE_JOINED:
        return True, 0, joined
    if len(typed) == len(other):
        alike = all(
            _ratio(*pair) >= _ALIKE or pair[0].startswith(pair[1])
            for pair in zip(typed, other, strict=True)
        )
    else:
        short, long = sorted((typed, other), key=len)
        alike = all(any(_ratio(word, one) >= _ALIKE_IN_PART for one in long) for word in short)
    return (False, 1 + len(set(typed) & set(other)), joined) if alike else _UNRELATED


def _ratio(one: str, other: str) -> float:
    return SequenceMatcher(None, one, other).ratio()
