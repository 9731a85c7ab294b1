"""Authentication and role checks for HTTP requests.

Public routes need no login. While security is off, a request has admin rights, unless it is remote
and the node requires security. Any other request must pass these checks, in order:

1. If it comes from another machine, it must use HTTPS. Otherwise the response is 403.
2. It must have valid HTTP Basic credentials or a login cookie. Otherwise the response is 401.
3. The user's role must permit the route. Otherwise the response is 403.

Logging in to the dashboard sets a cookie that contains the user name and an expiry time. It is
signed with a key derived from the cluster secret, so every node accepts it. The cookie is valid
only as long as the password that was used to log in, and until the user logs out, which the
metadata shard records. It contains no role, so a role change applies to the next request.
"""

import asyncio
import os
import time
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from hashlib import blake2b
from typing import Any, Final, Protocol
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from broker.core.metadata.users import UserRecord
from broker.core.sessions.logins import Origin
from broker.errors import AccessRefused, Unavailable
from broker.http.auditing import handle_with_audit
from broker.http.client_pool import ANONYMOUS_ADMIN, RequestUser
from broker.http.cookies import COOKIE, Ticket, derive_key, sign_ticket, verify_cookie
from broker.http.responses import BadRequest, error, exception_response, response
from broker.security.credentials import verify_password
from broker.wire.access import ALL_VHOSTS, NODE, AuditRecord, PasswordHash, Role

COOKIE_S: Final = 12 * 3600

PASSWORD_NEEDS_TLS: Final = (
    "passwords cannot be sent over an unencrypted connection: use https:// instead of http://, "
    "or use `raftmq user`"
)
HTTPS: Final = (
    "this cluster requires TLS for remote connections: use https:// instead of http://, "
    "or raftmqs:// instead of raftmq://"
)
NO_LOGIN: Final = "login required: use HTTP Basic authentication, or POST to /login"
AS_ADMIN: Final = "Log in as an admin: set RAFTMQ_USER and RAFTMQ_PASSWORD_FILE"
LOGIN_EXPIRED: Final = "log in again: your login has expired or the account has changed"
LOGIN_UNVERIFIED: Final = (
    "log in again: this node has restarted, and cannot verify your login without the other nodes"
)
LOGOUT_PENDING: Final = (
    "the cookie was deleted, but a copy of it may remain valid, because the cluster is "
    "unavailable. Changing the password ends all of a user's logins"
)
LOGOUT_DURING_UPGRADE: Final = (
    "nodes that still run 0.5.0 accept the cookie until they are upgraded"
)
USERS_NOT_LOADED: Final = "this node is starting up and has not loaded the user accounts yet"


_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class UserDirectory(Protocol):
    """This node's view of the cluster's user accounts."""

    own_key: bytes  #: lets the node's internal clients log in as any user
    get: Callable[[str], UserRecord | None]  #: looks up a user by name
    note: Callable[[str, str, str, Mapping[str, Any], str], None]  #: see `AuditLog.record_action`

    async def records(self) -> list[AuditRecord]:
        """Return the most recent audit log records of all nodes, newest first."""
        ...

    def security(self, *, is_remote: bool = False) -> bool | None:
        """Return whether login is required, or None if the setting is not yet available."""

    def secrets(self) -> Sequence[bytes]:
        """Return the cluster secrets. The first signs new cookies; any can verify one."""

    async def refresh(self) -> None:
        """Wait until this node has applied all user changes committed so far."""

    async def knows_logouts_since(self, unix_s: int) -> bool:
        """Return False if this node was down since that time, and cannot catch up."""

    def stores_login_ids(self) -> bool:
        """Return whether the cluster can end a login by its ID; see `Ticket.id`."""

    def has_ended(self, ticket: Ticket) -> bool:
        """Return whether this node knows that a login has ended."""

    async def end_login(self, ticket: Ticket) -> bool:
        """End a login on all nodes, and return whether the cluster has stored that in time."""

    async def check(self, user: str, password: bytes, origin: Origin) -> None:
        """Verify a user's password.

        Raises:
            AccessRefused: The password is incorrect.
            Unavailable: The password cannot be verified right now.
        """


class LoginRequired(Exception):
    """The request is not authenticated. The message gives the reason."""


class Credentials(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a login request."""

    user: str
    password: str


class HttpAuthenticator:
    """Authenticates HTTP requests and records changes in the audit log."""

    def __init__(self, users: UserDirectory | None) -> None:
        """Authenticate against `users`, or allow every request if `users` is None."""
        self._users = users

    async def records(self) -> list[AuditRecord]:
        """Return the most recent audit log records, newest first."""
        return [] if self._users is None else await self._users.records()

    def is_security_off(self, request: web.Request) -> bool:
        """Return True if this request is known to need no login."""
        return self._users is None or self._users.security(is_remote=_is_remote(request)) is False

    async def authenticate(self, request: web.Request) -> RequestUser:
        """Authenticate a request and return its user.

        Raises:
            LoginRequired: The credentials are missing, invalid or expired.
            AccessRefused: The request is unencrypted or is a cross-site write.
            Unavailable: The credentials cannot be verified right now.
        """
        users = self._users_if_login_required(request)
        if users is None:
            return ANONYMOUS_ADMIN
        origin, header = _safe_origin(request), request.headers.get("Authorization")
        if COOKIE in request.cookies:
            # The cookie takes precedence, because the header may carry credentials for a reverse
            # proxy in front of this node.
            try:
                return _request_user(await _user_from_cookie(users, request))
            except LoginRequired:
                if header is None:
                    raise
        if header is None or (_is_browser_script(request.headers) and not _is_basic(header)):
            raise LoginRequired(NO_LOGIN)
        user, password = _parse_basic_auth(header)
        return _request_user(await _verify_password(users, user, password, origin))

    def may_see_nodes(self, request: web.Request) -> bool:
        """Return whether the addresses of the other nodes may be disclosed to a browser.

        With security on, this requires a cookie that is not known to be invalid, because the
        dashboard must load even while the node cannot look up users.
        """
        if self._users is None or self.is_security_off(request):
            return True
        ticket = _ticket_of(self._users, request)
        return ticket is not None and not _is_revoked(self._users, ticket)

    async def login(self, request: web.Request, body: Credentials) -> web.Response:
        """Verify the password and return a response that sets the login cookie."""
        users = self._users_if_login_required(request)
        if users is None:
            return response(_user_json(ANONYMOUS_ADMIN))
        origin = _safe_origin(request)
        password = body.password.encode()
        record = await _verify_password(users, body.user, password, origin)
        used = await asyncio.to_thread(_matching_hash, record, password)
        answer = response(_user_json(_request_user(record)))
        login_id = os.urandom(8) if users.stores_login_ids() else b""
        cookie = _cookie_for(record, used, users.secrets()[0], login_id)
        _set_cookie(request, answer, cookie, COOKIE_S)
        return answer

    async def password_expiry(self, request: web.Request) -> int | None:
        """Return when the password of an authenticated request expires, or 0 if it does not.

        Return None unless the request has logged in with one of two valid passwords.
        """
        record = None if self._users is None else self._users.get(current_user().user)
        if record is None or COOKIE in request.cookies or len(_unexpired_passwords(record)) < 2:
            return None
        _, password = _parse_basic_auth(request.headers["Authorization"])
        return (await asyncio.to_thread(_matching_hash, record, password)).until_ms

    async def logout(self, request: web.Request) -> web.Response:
        """End the login of the request's cookie, if it has one, and delete the cookie."""
        users, answer = self._users, response({"done": True})
        ticket = None if users is None else _ticket_of(users, request)
        if users is not None and ticket is not None and ticket.user != NODE:
            if not await users.end_login(ticket):
                answer = error(web.HTTPServiceUnavailable.status_code, LOGOUT_PENDING)
            elif not users.stores_login_ids():
                answer = response({"done": True, "note": LOGOUT_DURING_UPGRADE})
        _set_cookie(request, answer, "", 0)
        return answer

    async def handle_audited(
        self, request: web.Request, asker: RequestUser, handler: _Handler
    ) -> web.StreamResponse:
        """Handle an authenticated request, and add it to the audit log if it changes anything."""
        users = self._users
        if users is None:
            return await handler(request)
        # Read the address now, because the connection may be closed by the time it is logged.
        address = _origin(request).address

        def write(did: str, what: Mapping[str, Any], outcome: str) -> None:
            users.note(asker.user, address, did, what, outcome)

        return await handle_with_audit(request, lambda: response_or_error(request, handler), write)

    def _users_if_login_required(self, request: web.Request) -> UserDirectory | None:
        """Return the user accounts, or None if no login is required."""
        if self._users is None:
            return None
        security = self._users.security(is_remote=_is_remote(request))
        if security is None:
            raise Unavailable(USERS_NOT_LOADED)
        return self._users if security else None


async def _verify_password(
    users: UserDirectory, name: str, password: bytes, origin: Origin
) -> UserRecord:
    """Verify a user name and password, and return the user's record."""
    if not password:
        raise LoginRequired(NO_LOGIN)
    try:
        await users.check(name, password, origin)
    except AccessRefused as wrong:
        raise LoginRequired(str(wrong)) from None
    record = users.get(name)
    if record is None:
        raise LoginRequired(LOGIN_EXPIRED)
    return record


async def _user_from_cookie(users: UserDirectory, request: web.Request) -> UserRecord:
    """Validate a request's login cookie and return the record of its user."""
    ticket = _ticket_of(users, request)
    if ticket is None:
        raise LoginRequired(LOGIN_EXPIRED)
    if ticket.user == NODE:
        return UserRecord(NODE, [], {ALL_VHOSTS: Role.MONITOR}, 0)
    if not await users.knows_logouts_since(ticket.ends_s - COOKIE_S):
        raise LoginRequired(LOGIN_UNVERIFIED)
    record = users.get(ticket.user)
    if ticket.changed > (record.changed if record is not None else 0):
        await users.refresh()  # the cookie was issued by a node that is ahead of this one
        record = users.get(ticket.user)
    if record is None or not _matches_password(ticket, record) or users.has_ended(ticket):
        raise LoginRequired(LOGIN_EXPIRED)
    return record


# --- Middleware and handlers --------------------------------------------------------------


ACCESS: Final = web.AppKey("access", HttpAuthenticator)
PUBLIC_HANDLERS: Final = web.AppKey("open_answers", set[Any])
"""Handlers of the routes that require no login."""
_CURRENT_USER: ContextVar[RequestUser] = ContextVar("asker")


@web.middleware
async def require_login(request: web.Request, handler: _Handler) -> web.StreamResponse:
    """Require a login for everything except public routes, including unknown paths."""
    try:
        if request.match_info.handler in request.app[PUBLIC_HANDLERS]:
            return await handler(request)
        asker = await request.app[ACCESS].authenticate(request)
        with _CURRENT_USER.set(asker):
            return await request.app[ACCESS].handle_audited(request, asker, handler)
    except LoginRequired as needed:
        return _unauthorized_response(request, str(needed))


async def hide_versions(request: web.Request, answer: web.StreamResponse) -> None:
    """Replace the `Server` header, which would reveal the Python and aiohttp versions."""
    answer.headers["Server"] = "RaftMQ"


async def response_or_error(request: web.Request, handler: _Handler) -> web.StreamResponse:
    """Call a handler, and convert expected exceptions to the API's JSON error format."""
    try:
        return await handler(request)
    except web.HTTPException as fault:
        rejection = error(fault.status, f"{fault.reason}: {request.path}")
        if "Allow" in fault.headers:
            rejection.headers["Allow"] = fault.headers["Allow"]
        return rejection
    except Exception as fault:
        if (answer := exception_response(fault)) is None:
            raise
        return answer


def current_user() -> RequestUser:
    """Return the user of the current request. Not available on public routes."""
    return _CURRENT_USER.get()


def require_role(request: web.Request, role: Role, vhost: str) -> None:
    """Raise `AccessRefused` unless the current user has at least `role` in `vhost`.

    A `vhost` of `*` requires the role in all virtual hosts.
    """
    asker = current_user()
    has = asker.role(vhost)
    if has >= role:
        return
    where = "all virtual hosts (*)" if vhost == ALL_VHOSTS else f"virtual host '{vhost}'"
    needed = f"{request.method} {request.path} requires the {role.name.lower()} role in {where}"
    actual = f"the {has.name.lower()} role" if has else "no role"
    if asker.user == NODE:
        raise AccessRefused(f"{needed}, but the cluster secret grants only {actual}. {AS_ADMIN}")
    raise AccessRefused(
        f"{needed}, but user '{asker.user}' has {actual} there: an admin can grant the required "
        "role with `raftmq user grant`"
    )


async def login(request: web.Request, body: Credentials) -> web.Response:
    """Log in and set a cookie that is valid for 12 hours."""
    return await request.app[ACCESS].login(request, body)


async def logout(request: web.Request) -> web.Response:
    """End the login on every node, and delete its cookie."""
    return await request.app[ACCESS].logout(request)


async def audit(request: web.Request) -> object:
    """List the last 1,000 changes in the cluster's audit log, newest first."""
    return await request.app[ACCESS].records()


async def me(request: web.Request) -> object:
    """Return the current user and their roles.

    While an old password is still valid, `password_until_ms` is the Unix time at which the one in
    the `Authorization` header expires, or 0 for the new one.
    """
    until_ms = await request.app[ACCESS].password_expiry(request)
    expiry = {} if until_ms is None else {"password_until_ms": until_ms}
    return _user_json(current_user()) | expiry


# --- Authentication -----------------------------------------------------------------------


def _request_user(record: UserRecord) -> RequestUser:
    return RequestUser(record.name, record.grants)


def _user_json(asker: RequestUser) -> dict[str, object]:
    roles = {vhost: Role(role).name.lower() for vhost, role in asker.grants.items()}
    return {"user": asker.user, "roles": roles, "security": asker is not ANONYMOUS_ADMIN}


def _unauthorized_response(request: web.Request, text: str) -> web.Response:
    """Return a 401 response.

    `WWW-Authenticate` is omitted for requests made by browser scripts, because it would make the
    browser open its own login dialog.
    """
    answer = error(web.HTTPUnauthorized.status_code, text)
    if not _is_browser_script(request.headers):
        answer.headers["WWW-Authenticate"] = 'Basic realm="RaftMQ", charset="UTF-8"'
    return answer


def _is_browser_script(headers: Mapping[str, str]) -> bool:
    """Return whether the request was sent by JavaScript in a browser.

    Return False for page navigations and for clients other than browsers.
    """
    is_of_browser = headers.get("User-Agent", "").startswith("Mozilla/") or "Origin" in headers
    return headers.get("Sec-Fetch-Mode", "" if is_of_browser else "navigate") != "navigate"


def _safe_origin(request: web.Request) -> Origin:
    """Return the origin of a request that carries a password or a cookie.

    Raises:
        AccessRefused: The request is unencrypted or is a cross-site write.
    """
    origin = _origin(request)
    if not origin.is_safe:
        raise AccessRefused(HTTPS)
    if is_cross_site_write(request.method, request.headers):
        raise AccessRefused("cross-site write requests are not allowed")
    return origin


def require_encryption(request: web.Request) -> None:
    """Raise `AccessRefused` if the request crossed the network unencrypted."""
    if not _origin(request).is_safe:
        raise AccessRefused(PASSWORD_NEEDS_TLS)


def _origin(request: web.Request) -> Origin:
    """Return the client address of a request and whether the connection is encrypted.

    A request from this machine is reported as 127.0.0.1, even if it used an external address.
    """
    transport = request.transport
    if transport is None:
        return Origin("?")
    theirs, ours = (
        str((transport.get_extra_info(name) or ("?",))[0]).removeprefix("::ffff:")
        for name in ("peername", "sockname")
    )
    return Origin("127.0.0.1" if theirs == ours != "?" else theirs, encrypted=request.secure)


def _is_remote(request: web.Request) -> bool:
    """Return whether a request's address is not loopback, even if it is this machine's own."""
    return Origin((request.remote or "?").removeprefix("::ffff:")).is_remote


def is_cross_site_write(method: str, headers: Mapping[str, str]) -> bool:
    """Return whether the request is a cross-site write made by a browser."""
    if method in ("GET", "HEAD"):
        return False
    site = headers.get("Sec-Fetch-Site")
    if site is not None:
        return site not in ("same-origin", "none")
    origin = headers.get("Origin")
    return origin is not None and urlsplit(origin).netloc.lower() != headers.get("Host", "").lower()


def _is_basic(header: str) -> bool:
    return header.partition(" ")[0].lower() == "basic"


def _parse_basic_auth(header: str) -> tuple[str, bytes]:
    """Parse the user name and password from an HTTP Basic `Authorization` header."""
    coded = header.partition(" ")[2]
    try:
        user, colon, password = b64decode(coded.strip(), validate=True).partition(b":")
        if _is_basic(header) and colon:
            return user.decode(), password
    except ValueError:  # invalid base64 or UTF-8
        pass
    raise BadRequest("Authorization: expected Basic followed by base64-encoded USER:PASSWORD")


# --- Cookies ------------------------------------------------------------------------------


def _set_cookie(request: web.Request, answer: web.Response, value: str, max_age_s: int) -> None:
    answer.set_cookie(
        COOKIE, value, max_age=max_age_s, httponly=True, samesite="Strict", secure=request.secure
    )


def _unexpired_passwords(record: UserRecord) -> list[PasswordHash]:
    """Return the user's unexpired password hashes."""
    unix_ms = time.time() * 1000
    return [kept for kept in record.passwords if not 0 < kept.until_ms <= unix_ms]


def _matching_hash(record: UserRecord, password: bytes) -> PasswordHash:
    """Return the stored hash that matches `password`, which must already have been verified."""
    newest, *older = _unexpired_passwords(record) or record.passwords
    return next((kept for kept in older if verify_password(password, kept)), newest)


def _fingerprint(password: PasswordHash) -> bytes:
    return blake2b(password.salt + password.digest, digest_size=8).digest()


def _ticket_of(users: UserDirectory, request: web.Request) -> Ticket | None:
    """Return the content of a request's cookie, or None if it is missing, forged or expired."""
    return verify_cookie(request.cookies.get(COOKIE, ""), map(derive_key, users.secrets()))


def _matches_password(ticket: Ticket, record: UserRecord) -> bool:
    return ticket.password in map(_fingerprint, _unexpired_passwords(record))


def _is_revoked(users: UserDirectory, ticket: Ticket) -> bool:
    """Return whether this node knows, without catching up, that a cookie is no longer valid."""
    record = users.get(ticket.user)
    if record is None or record.changed < ticket.changed:
        return users.has_ended(ticket)
    return users.has_ended(ticket) or not _matches_password(ticket, record)


def _cookie_for(
    record: UserRecord, used: PasswordHash, secret: bytes, login_id: bytes = b""
) -> str:
    """Return a new login cookie that is tied to the password hash `used`."""
    ends_s = int(time.time()) + COOKIE_S
    ticket = Ticket(record.name, ends_s, record.changed, login_id, _fingerprint(used))
    return sign_ticket(ticket, derive_key(secret))
