"""Validates the hosts that an operator types, and finds out which of them is this machine."""

import re
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from broker.config import PORT, split_address
from broker.errors import ConfigError
from broker.system.host_names import RESOLVER

RESOLVE_S: Final = 10.0
_NAME: Final = re.compile(
    r"(?=.{1,253}$)([a-z0-9][a-z0-9_-]{0,62}\.)*(?!\d+$)[a-z0-9][\w-]{0,62}", re.ASCII
)


def parse_address(text: str) -> tuple[str, int]:
    """Split HOST or HOST:PORT. Raise `ConfigError` if the host is invalid."""
    has_port = text.count(":") == 1 or "]:" in text
    host, port = split_address(text) if has_port else ("", 0)
    return parse_host(host or text), port or PORT


def parse_host(text: str) -> str:
    """Return a host name or address as certificates spell it. Raise `ConfigError` if invalid."""
    host = text.lower().removeprefix("[").removesuffix("]").removesuffix(".")
    with suppress(ValueError):
        address = ip_address(host)
        if not (address.is_unspecified or address.is_multicast or "%" in host):
            return str(address)
    if "@" in text or "/" in text:  # it may contain a password
        raise ConfigError("expected a host name or IP address, without a scheme, login or path")
    if not _NAME.fullmatch(host):
        raise ConfigError(f"{text!r} is not a host name or IP address that clients can connect to")
    return host


def resolve(host: str) -> list[str]:
    """Return a host's addresses. Raise `ConfigError` if it has none."""
    try:
        RESOLVER.wait(host, RESOLVE_S)
    except OSError as error:
        raise ConfigError(error.strerror or str(error)) from error
    return RESOLVER.addresses(host, 0)


def is_own_address(address: str) -> bool:
    """Return whether a numeric address belongs to this machine, without sending anything."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family) as probe:
        probe.bind((address, 0))
        return True
    return False
