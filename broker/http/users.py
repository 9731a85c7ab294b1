"""Admin-only HTTP handlers for users and security. Responses never contain passwords."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from broker.actions.action import DoneView
from broker.actions.fields import Name
from broker.client.access import KEEP_S_MAX
from broker.errors import AccessRefused, Code, Refused
from broker.http.client_pool import ANONYMOUS_ADMIN, UserClient
from broker.http.responses import BadRequest
from broker.wire.access import PASSWORD_BYTES, SecurityView, describe_locked_out

Password = Annotated[str, Meta(min_length=1, max_length=PASSWORD_BYTES)]
RoleName = Literal["monitor", "app", "operator", "admin"]


class NewUser(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A user to create."""

    name: Annotated[str, Meta(min_length=1, max_length=255)]  #: the login name
    password: Password
    grants: dict[Name, RoleName] = {}  #: role by virtual host, or `*` for all


class UserChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to a user's password or roles."""

    password: Password | None = None
    keep_old: Annotated[float, Meta(ge=0, le=KEEP_S_MAX)] = 0.0
    """Seconds for which the old password remains valid."""
    grants: dict[Name, RoleName | None] = {}
    """New role by virtual host, or `*` for all. Null revokes a role; unlisted roles are kept."""


class SecurityChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to turn security on or off."""

    on: bool  #: whether clients must log in
    force: bool = False  #: turn security on even if it locks out clients or nodes


def add(client: UserClient, body: NewUser) -> DoneView:
    """Add a user."""
    client.add_user(body.name, body.grants, body.password)
    return DoneView()


def change(client: UserClient, name: str, body: UserChange) -> DoneView:
    """Change a user's password or roles."""
    if body.keep_old and body.password is None:
        raise BadRequest("keep_old can only be used with password")
    client.set_user(name, password=body.password, keep_old=body.keep_old, grants=body.grants)
    return DoneView()


def security(client: UserClient) -> SecurityView:
    """Return whether security is on, and which clients and nodes it would lock out."""
    return client.security()


def set_security(client: UserClient, body: SecurityChange) -> DoneView:
    """Turn security on or off. With security on, clients must log in.

    Unless `force` is set, turning it on fails if that would lock out a client or node.
    """
    if body.on and not body.force and (faults := describe_locked_out(client.security())):
        text = f"{faults} would be locked out: see GET /security, or set `force` to continue"
        raise Refused(text, Code.PRECONDITION_FAILED)
    try:
        client.set_security(body.on)
    except AccessRefused:
        # The caller is anonymous, so turning security on closes this session before it replies.
        if client.asker is not ANONYMOUS_ADMIN:
            raise
    return DoneView()
