"""Parses cluster URLs: `raftmq://[user[:password]@]host[:port][,host2[:port2]...][/[vhost]]`.

docs/reference/urls.md lists the options. Several URLs of one cluster can be joined with `;`, as in
Celery.

As in AMQP URLs, the path after the first slash is the virtual host: `raftmq://h//` and `raftmq://h`
select "/", and `raftmq://h/shop` selects "shop". Trailing slashes are ignored, so
`raftmq://h/shop/` also selects "shop". Whitespace around the URL or a host is ignored. A bare
`host` or `host:port`, or a comma-separated list of them, is also valid. The user, password and
virtual host are percent-decoded, so `shop%2F` is the virtual host "shop/".

Error messages never quote the URL, because any part of it could belong to the password, for example
if the password contains an unescaped `/`.
"""

import logging
import re
from collections.abc import Iterable
from functools import cache
from urllib.parse import quote, unquote

import msgspec

from broker.client.session.ca_data import abbreviate_ca_data, decode_ca_data
from broker.errors import ConfigError
from broker.wire.access import GUEST

PORT = 7650
PORT_MAX = 65535
_HOST = re.compile(r"[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9_.-]+)?\]")
_PORT = re.compile(r":0*([0-9]{1,5})")
_URL_LIST = re.compile(r";\s*[A-Za-z][A-Za-z0-9+.-]*://|//\s*;|;\s*$|;[^;@/]+:[0-9]+\s*$")
"""Matches a list of URLs. In a single URL, a ';' may belong to the password or virtual host."""
_ESCAPES = (
    "in a user name, password or virtual host, encode '/' as %2F, '@' as %40, '?' as %3F, "
    "'#' as %23, ';' as %3B"
)


SCHEME = "raftmq"
TLS_SCHEME = "raftmqs"
TLS_OPTIONS = ("ca", "ca_data", "cert", "key")
# In this order, a URL that a shell cuts at "&" fails instead of silently losing its safe defaults.
URL_OPTIONS = ("safe_defaults", *TLS_OPTIONS, "password_file")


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
    ca_data: str = ""  #: trusted CAs instead of `ca`: DER certificates in unpadded base64url
    safe_defaults: bool = False  #: whether a Celery application gets the safe default settings

    def as_url(self) -> str:
        """Return a URL for display, with the password masked and `ca_data` abbreviated."""
        user = f"{quote(self.user, safe='')}:**@" if self.password else ""
        return abbreviate_ca_data(self.url_with(user))

    def url_with(self, login: str) -> str:
        """Return the complete URL with the given `login`, either "user:password@" or "".

        `urllib.parse` rejects a list of hosts with ports or IPv6 addresses, so such nodes get one
        URL each, joined with ';'. Only the first has the login and the options, because other
        libraries mask only the first password.
        """
        hosts = ",".join(node.removesuffix(f":{PORT}") for node in self.nodes)
        first, *others = self.nodes if ":" in hosts or len(self.nodes) == 1 else (hosts,)
        bare = Address((), self.vhost, tls=self.tls)
        return ";".join([url_at(self, login + first), *(url_at(bare, each) for each in others)])

    def __repr__(self) -> str:
        return f"<{self.as_url()}>"


def url_at(address: Address, authority: str) -> str:
    """Return one URL with the address's scheme, path and options, for the given login and hosts."""
    options = "&".join(
        f"{name}={'1' if value is True else quote(value, safe='/')}"
        for name in URL_OPTIONS
        if (value := getattr(address, name))
    )
    scheme = TLS_SCHEME if address.tls else SCHEME
    return f"{scheme}://{authority}/{quoted_vhost(address.vhost)}{'?' if options else ''}{options}"


def render(address: Address, *, safe: str = "") -> str:
    """Format an address as a URL. `safe` lists password characters to leave unescaped."""
    login = ""
    if address.password or address.user != GUEST:
        login = quote(address.user, safe="")
        if address.password:
            login += f":{quote(address.password, safe=safe)}"
        login += "@"
    return address.url_with(login)


def quoted_vhost(vhost: str) -> str:
    """Percent-encode a virtual host for use as a URL path."""
    return "/" if vhost == "/" else quote(vhost, safe="")


def parse_url(url: str) -> Address:
    """Parse a cluster URL. Raise `ConfigError`, without quoting the URL, if it is invalid."""
    return merge_urls(url.split(";") if _URL_LIST.search(url) else [url])


def merge_urls(urls: Iterable[str]) -> Address:
    """Parse the URLs of one cluster, split at ';', into an address that has all of their nodes.

    Later URLs may omit the first one's scheme and login, and a virtual host or an option in any URL
    applies to all. A path of only slashes names no virtual host. If the URLs contradict each other,
    the first value counts. Raise `ConfigError` if one is invalid.
    """
    urls = [url.strip() for url in urls if url.strip()] or [""]
    if "@" not in urls[0] and any("@" in url and "://" not in url for url in urls):
        text = "there is an '@' after the first ';'; in a password, write ';' as %3B"
        raise ConfigError(f"URL user: {text}")
    parsed = [_parse_one(url) for url in urls]
    # After a failover, Kombu's first entry is a bare host.
    first = next((parts for _, parts in parsed if parts), {})
    merged = {"scheme": SCHEME, "user": GUEST, "password": "", **first}
    for name, value in (each for _, parts in parsed for each in parts.items()):
        if merged.setdefault(name, value) == value:
            continue
        if name == "scheme":
            raise ConfigError("URL scheme: raftmq:// and raftmqs:// cannot be mixed: use one")
        _warn_about_conflict(name)
    _check_options(merged)
    return Address(
        nodes=tuple(dict.fromkeys(node for nodes, _ in parsed for node in nodes)),
        vhost=merged.pop("virtual host", "/"),
        tls=merged.pop("scheme") == TLS_SCHEME,
        safe_defaults=merged.pop("safe_defaults", "") == "1",
        **merged,
    )


@cache
def _warn_about_conflict(part: str) -> None:
    """Warn once. It is not an error, because Celery applications already run with such lists."""
    logging.getLogger("raftmq.client").warning(
        "the URLs separated by ';' differ in their %s, so the first value is used", part
    )


def _parse_one(url: str) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the nodes of a single URL, and the other parts that it specifies."""
    scheme, separator, rest = url.partition("://")
    if not separator:
        scheme, rest = "", url
    elif scheme.lower() not in (SCHEME, TLS_SCHEME):
        raise ConfigError("URL scheme: expected raftmq://host[:port]/vhost")
    rest, _, query = rest.partition("?")
    options = _options(query)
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
    parts = {
        "scheme": scheme.lower(),
        "user": unquote(user),
        "password": unquote(password),
        "virtual host": unquote(path.rstrip("/")),
        **options,
    }
    return parse_nodes(hosts), {name: value for name, value in parts.items() if value}


def _options(query: str) -> dict[str, str]:
    """Parse a URL's query string."""
    found: dict[str, str] = {}
    for part in filter(None, query.split("&")):
        name, _, value = part.partition("=")
        if name not in URL_OPTIONS or not value:
            raise ConfigError(
                "URL query: an option is unknown or incomplete; the supported options are ca=FILE, "
                "ca_data=BASE64, cert=FILE, key=FILE, password_file=FILE and safe_defaults=1; "
                + _ESCAPES
            )
        if name in found and name in ("ca_data", "safe_defaults"):  # of the others, the last wins
            raise ConfigError(f"URL query: {name} can be specified only once")
        found[name] = unquote(value)
    return found


def _check_options(parts: dict[str, str]) -> None:
    if parts["scheme"] != TLS_SCHEME and any(name in parts for name in TLS_OPTIONS):
        raise ConfigError("URL query: ca_data, ca, cert and key require TLS; use raftmqs://")
    if "key" in parts and "cert" not in parts:
        raise ConfigError("URL query: key requires cert")
    if parts["password"] and "password_file" in parts:
        raise ConfigError("URL query: password_file cannot be combined with a password in the URL")
    if "ca" in parts and "ca_data" in parts:
        raise ConfigError("URL query: ca cannot be combined with ca_data")
    if parts.get("safe_defaults", "0") not in ("0", "1"):
        raise ConfigError("URL query: safe_defaults must be 1 or 0")
    decode_ca_data(parts.get("ca_data", ""))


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
