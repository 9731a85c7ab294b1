"""The logins whose rejection this process treats as an outage, because they have worked before.

The cluster may have started without its data, or a user may have been deleted by mistake. A service
that exited would stay down after the mistake is undone. Retrying does not trigger the login
throttle, which counts each password only once.
"""

from dataclasses import dataclass

from broker.client.session.url import Address


@dataclass(slots=True)
class ProvenLogin:
    rejection: str = ""  #: why the most recent login failed, or "" if it succeeded


_logins: dict[Address, ProvenLogin] = {}


def add(address: Address) -> None:
    """Make all of this process's clients for `address` retry a rejected login."""
    _logins.setdefault(address, ProvenLogin())


def find(address: Address) -> ProvenLogin | None:
    return _logins.get(address)


def current_rejection() -> str:
    """Return why one of the logins is being rejected, or "" if none is."""
    return next((login.rejection for login in tuple(_logins.values()) if login.rejection), "")
