"""Users and security over HTTP, for admins. No answer has a password."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from broker.actions.action import DoneView
from broker.actions.fields import Name
from broker.client.access import KEEP_S_MAX
from broker.errors import AccessRefused, Code, Refused
from broker.http.answers import BadRequest
from broker.http.page_clients import EVERYBODY, PageClient
from broker.wire.access import PASSWORD_BYTES, SecurityView, not_ready

Password = Annotated[str, Meta(min_length=1, max_length=PASSWORD_BYTES)]
RoleName = Literal["monitor", "app", "operator", "admin"]


class NewUser(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new user."""

    name: Annotated[str, Meta(min_length=1, max_length=255)]  #: the name with which programs log in
    password: Password
    grants: dict[Name, RoleName] = {}  #: virtual host or `*` -> role


class UserChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new password or other roles of a user."""

    password: Password | None = None
    keep_old: Annotated[float, Meta(ge=0, le=KEEP_S_MAX)] = 0.0
    """For how many seconds the old password is valid, too."""
    grants: dict[Name, RoleName | None] = {}
    """Virtual host or `*` -> new role; null removes the role. Other roles stay."""


class SecurityChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether clients must log in."""

    on: bool  #: clients must log in
    force: bool = False  #: switch it on even if clients or nodes lose their connections


def add(client: PageClient, body: NewUser) -> DoneView:
    """Add a user."""
    client.add_user(body.name, body.grants, body.password)
    return DoneView()


def change(client: PageClient, name: str, body: UserChange) -> DoneView:
    """Give a user another password or other roles."""
    if body.keep_old and body.password is None:
        raise BadRequest("keep_old can only be used with password")
    client.set_user(name, password=body.password, keep_old=body.keep_old, grants=body.grants)
    return DoneView()


def security(client: PageClient) -> SecurityView:
    """Whether clients must log in, and which clients and nodes could not do so."""
    return client.security()


def set_security(client: PageClient, body: SecurityChange) -> DoneView:
    """Switch security on or off: whether clients must log in.

    Without `force`, refuse to switch it on if clients or nodes would lose their connections.
    """
    if body.on and not body.force and (faults := not_ready(client.security())):
        text = f"{faults} would be cut off: GET /security lists them, and `force` does it anyway"
        raise Refused(text, Code.PRECONDITION_FAILED)
    try:
        client.set_security(body.on)
    except AccessRefused:
        # The caller has not logged in, so this session ends first when security is on.
        if client.asker is not EVERYBODY:
            raise
    return DoneView()
