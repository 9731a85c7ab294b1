"""Parses cluster URLs: `raftmq://[user[:password]@]host[:port][,host2[:port2]...][/[vhost]]`.

The `raftmqs://` scheme enables TLS and accepts `?ca=FILE&cert=FILE&key=FILE` for the trusted CA,
the client certificate and its private key. Both schemes accept `?password_file=FILE` instead of a
password in the URL.

As in AMQP URLs, the path after the first slash is the virtual host: `raftmq://h//` and `raftmq://h`
select "/", and `raftmq://h/shop` selects "shop". Trailing slashes are ignored, so
`raftmq://h/shop/` also selects "shop". Whitespace around the URL or a host is ignored. A bare
`host` or `host:port`, or a comma-separated list of them, is also valid. The user, password and
virtual host are percent-decoded, so `shop%2F` is the virtual host "shop/".

Error messages never quote the URL, because any part of it could belong to the password, for example
if the password contains an unescaped `/`.
"""

from __future__ import annotations

import re
from urllib.parse import quote, unquote

import msgspec

from broker.errors import ConfigError
from broker.wire.access import GUEST

PORT = 7650
PORT_MAX = 65535
_HOST = re.compile(r"[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9_.-]+)?\]")
_PORT = re.compile(r":0*([0-9]{1,5})")
_ESCAPES = (
    "in a user name, password or virtual host, encode '/' as %2F, '@' as %40, '?' as %3F, "
    "'#' as %23, ';' as %3B"
)


SCHEME = "raftmq"
TLS_SCHEME = "raftmqs"
TLS_OPTIONS = ("ca", "cert", "key")
URL_OPTIONS = (*TLS_OPTIONS, "password_file")


class Address(msgspec.Struct, frozen=True):
    """A parsed cluster URL: nodes, virtual host, credentials and TLS files."""

    nodes: tuple[str, ...]  #: host:port, in URL order, without duplicates
    vhost: str = "/"
    user: str = GUEST
    password: str = ""
    tls: bool = False
    ca: str = ""  #: trusted CA file or directory; "" uses RAFTMQ_CA or the system CAs
    cert: str = ""  #: client certificate file
    key: str = ""  #: private key file; "" if the key is in `cert`
    password_file: str = ""  #: password file, reread at each login

    def as_url(self) -> str:
        """Return the address as a URL with the password masked, for display and logging."""
        user = f"{quote(self.user, safe='')}:**@" if self.password else ""
        return self.url_with(user)

    def url_with(self, login: str) -> str:
        """Return the address as a URL with the given `login`, either "user:password@" or ""."""
        given = [(name, getattr(self, name)) for name in URL_OPTIONS if getattr(self, name)]
        options = "&".join(f"{name}={quote(value, safe='/')}" for name, value in given)
        place = f"{','.join(self.nodes)}/{quoted_vhost(self.vhost)}"
        scheme = TLS_SCHEME if self.tls else SCHEME
        return f"{scheme}://{login}{place}{'?' if options else ''}{options}"

    def __repr__(self) -> str:
        return f"<{self.as_url()}>"


def quoted_vhost(vhost: str) -> str:
    """Percent-encode a virtual host for use as a URL path."""
    return "/" if vhost == "/" else quote(vhost, safe="")


def parse_url(url: str) -> Address:
    """Parse a cluster URL. Raise `ConfigError`, without quoting the URL, if it is invalid."""
    scheme, separator, rest = url.strip().partition("://")
    if not separator:
        scheme, rest = SCHEME, url.strip()
    if scheme.lower() not in (SCHEME, TLS_SCHEME):
        raise ConfigError("URL scheme: expected raftmq://host[:port]/vhost")
    tls = scheme.lower() == TLS_SCHEME
    rest, _, query = rest.partition("?")
    options = _options(query, tls=tls)
    if "#" in rest:
        text = "a URL cannot contain a '#'"
        raise ConfigError(f"URL query: {text}; {_ESCAPES}")
    authority, _, path = rest.partition("/")
    login, _, hosts = authority.rpartition("@")
    user, _, password = login.partition(":")
    if "@" in login:
        raise ConfigError(f"URL user: more than one '@' before the host; {_ESCAPES}")
    if "@" in path:
        # If the password contains a '/', what looks like the host is really the user name.
        raise ConfigError(f"URL user: unexpected '@' after the first '/'; {_ESCAPES}")
    if password and "password_file" in options:
        raise ConfigError("URL query: password_file cannot be combined with a password in the URL")
    return Address(
        nodes=parse_nodes(hosts),
        vhost=unquote(path.rstrip("/")) or "/",
        user=unquote(user) or GUEST,
        password=unquote(password),
        tls=tls,
        **options,
    )


def _options(query: str, *, tls: bool) -> dict[str, str]:
    """Parse and validate a URL's query string."""
    found: dict[str, str] = {}
    for part in filter(None, query.split("&")):
        name, _, value = part.partition("=")
        if name not in URL_OPTIONS or not value:
            text = "the supported options are ca=FILE, cert=FILE, key=FILE and password_file=FILE"
            raise ConfigError(f"URL query: {text}; {_ESCAPES}")
        if name in TLS_OPTIONS and not tls:
            raise ConfigError("URL query: ca, cert and key require TLS; use raftmqs://")
        found[name] = unquote(value)
    if "key" in found and "cert" not in found:
        raise ConfigError("URL query: key requires cert")
    return found


def parse_nodes(hosts: str) -> tuple[str, ...]:
    """Parse a comma-separated `host[:port]` list, adding the default port where it is missing.

    Raise `ConfigError` if an entry is invalid.
    """
    nodes: dict[str, None] = {}
    for place, part in enumerate(hosts.split(","), 1):
        part = part.strip()
        match = _HOST.match(part)
        if match is None:
            raise ConfigError(f"URL host {place}: expected host or host:port; {_ESCAPES}")
        tail = part[match.end() :]
        port = _PORT.fullmatch(tail) if tail else None
        number = PORT if not tail else int(port[1]) if port else 0
        if not 0 < number <= PORT_MAX:
            text = f"expected host:port with a port from 1 to {PORT_MAX}"
            raise ConfigError(f"URL port of host {place}: {text}; {_ESCAPES}")
        nodes[f"{match.group()}:{number}"] = None
    return tuple(nodes)
