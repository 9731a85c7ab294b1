"""Client authentication, which precedes the session request to the metadata shard.

The first of these rules that applies decides the outcome of a client's `Hello`:

1. If the client needs no login and there is no password to check, the client is accepted.
2. If this node has already verified the same credentials, the client is accepted.
3. If the same credentials recently failed, the login fails without another check.
4. If the user is being throttled (see `login_throttle.py`), the login fails immediately.
5. Otherwise, the password is verified in a background thread.

Hashing a password takes 0.1 s, which would block the node's event loop. `take_checks` therefore
returns the passwords to verify, and the caller reports each result through `on_check_result`.
Clients with the same credentials share one check, so a thousand workers that connect together cost
a single hash.
"""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from hmac import compare_digest
from typing import Final, NamedTuple

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.core.metadata.users import Access, UserRecord
from broker.core.sessions.login_throttle import LoginThrottle
from broker.core.sessions.topology_reads import TopologyReads
from broker.errors import Code
from broker.protocol import Hello
from broker.wire.access import PASSWORD_BYTES, PASSWORD_COST, AuditRecord, PasswordHash, Role

CONCURRENT_CHECKS_MAX: Final = 2
CHECKS_WAITING_MAX: Final = 64
CHECKS_PER_ADDRESS_MAX: Final = 16
"""Maximum number of queued password checks per address, which leaves capacity for others."""
REFUSED_AFTER_MS: Final = 1000
"""Time from `Hello` until a failed login is rejected.

The fixed delay keeps response times from revealing which users exist.
"""
TOO_MANY_LOGINS: Final = "too many pending logins: try again later"
PENDING_LOGINS_MAX: Final = 10_000
"""Maximum number of pending logins.

Without a quorum, users cannot be looked up, and retrying clients would accumulate indefinitely.
"""
OWN_KEY: Final = "node"
"""Name of the credential with which this node's HTTP server opens sessions for its users."""

_DUMMY_HASHES: Final = (PasswordHash(bytes(16), b"", cost=PASSWORD_COST),)
"""Dummy hash that is verified for unknown users, so that their logins take equally long."""


class Origin(NamedTuple):
    """The source address and encryption status of a client connection."""

    address: str = ""  #: IP address; "" for an in-process client
    encrypted: bool = False

    @property
    def is_remote(self) -> bool:
        """Whether the connection comes from an address other than loopback."""
        return not (self.address in ("", "::1") or self.address.startswith("127."))

    @property
    def is_safe(self) -> bool:
        """Whether the connection is safe from eavesdropping: encrypted or local."""
        return self.encrypted or not self.is_remote


class ClientAuth(NamedTuple):
    """Authentication settings and callbacks that the node's process provides to the engine."""

    origin: Callable[[bytes], Origin] = lambda identity: Origin()  #: by connection identity
    own_key: bytes = b""  #: see `OWN_KEY`; empty if there is none
    admin: PasswordHash | None = None  #: initial password of the admin user
    app: PasswordHash | None = None  #: initial password of the application's user
    is_safe: bool = False  #: this node has all the settings required for network security
    founds: bool = False
    """Whether this node is new and expects to be part of a cluster that starts out secured."""
    audit: Callable[[AuditRecord], None] = lambda record: None
    recorded: Callable[[], list[AuditRecord]] = list  #: returns this node's recent audit records
    resets_admin: bool = False  #: reset the admin user's lost password to `admin`
    lacks: tuple[str, ...] = ()  #: missing settings without which secured peers reject this node
    is_alone: bool = False  #: the peer port is reachable only from this machine
    warn: Callable[[str], None] = lambda text: None  #: logs a warning for the operator
    handshakes_waiting: Callable[[], int] = int  #: returns the number of pending TLS handshakes
    guards_remote: Callable[[], bool] = bool
    """Returns whether remote clients must log in even while security is off."""

    def requires_login(self, access: Access, *, is_remote: bool) -> bool:
        """Return whether a client must log in, and is then limited to its user's roles."""
        return access.on or (is_remote and self.guards_remote())


LOCAL: Final = ClientAuth()
"""The `ClientAuth` for a node whose clients are all in the same process."""


class Check(NamedTuple):
    """A password to verify in a background thread, outside the event loop."""

    number: int
    password: bytes
    kept: tuple[PasswordHash, ...]  #: the stored hashes, one of which must match


class LoginAttempt(NamedTuple):
    """A login attempt by a client or an HTTP request."""

    user: str
    password: bytes
    vhost: str | None  #: None for HTTP, where each request names a virtual host
    origin: Origin
    came_ms: int
    let_in: Callable[[bool], None]  #: called with whether the user was authenticated
    deny: Callable[[int, str], None]  #: called with the error code and message


@dataclass(slots=True)
class _PasswordCheck:
    """A pending password check, with all login attempts that share its credentials."""

    key: bytes
    user: str
    password: bytes
    changed: int  #: `changed` of the user's record; 0 for an unknown user
    kept: tuple[PasswordHash, ...]
    address: str
    attempts: list[LoginAttempt] = field(default_factory=list)


class Authenticator:
    """Authenticates this node's clients."""

    def __init__(
        self,
        cluster: Cluster,
        reads: TopologyReads,
        auth: ClientAuth,
        let_in: Callable[[bytes, Hello, Origin, bool], None],
        deny: Callable[[bytes, int, str], None],
        note_refused: Callable[[str, str, str, str], None],
    ) -> None:
        """Create the authenticator.

        `let_in` is called with the client's identity, its `Hello`, its origin and whether it was
        authenticated. `note_refused` is called with the user, address, virtual host and reason of
        each rejected login.
        """
        self._cluster, self._reads, self.auth = cluster, reads, auth
        self._access = cluster.access
        self._let_in, self._deny, self._note_refused = let_in, deny, note_refused
        self._pending: dict[bytes, None] = {}  #: identities of clients with a pending login
        self._waiting: dict[bytes, _PasswordCheck] = {}  #: queued checks by credential digest, FIFO
        self._running: dict[int, _PasswordCheck] = {}  #: running checks by number
        self._count = 0
        self._verified: dict[str, dict[bytes, bytes]] = {}
        """Verified passwords: user -> credential digest -> the stored hash that it matched.

        An entry stays valid as long as the user has that password, even if the user changes in
        other ways.
        """
        self._throttle = LoginThrottle()
        self._denials: list[tuple[LoginAttempt, str]] = []

    def authenticate_client(self, identity: bytes, hello: Hello) -> None:
        """Authenticate a client's `Hello`. The outcome may be reported asynchronously.

        Further `Hello` messages from the client are ignored while its login is pending.
        """
        if identity in self._pending:
            return
        self._pending[identity] = None
        own_key = hello.credentials.get(OWN_KEY)
        # Drop the credentials to keep the state of a waiting client small.
        short = {} if own_key is None else {OWN_KEY: b""}
        kept = msgspec.structs.replace(hello, credentials=short)
        # Use a local variable, because referring to `attempt` in `let_in` would create a reference
        # cycle.
        origin = self.auth.origin(identity)

        def let_in(logged_in: bool) -> None:
            del self._pending[identity]
            self._let_in(identity, kept, origin, logged_in)

        def deny(code: int, text: str) -> None:
            del self._pending[identity]
            self._deny(identity, code, text)

        attempt = LoginAttempt(
            hello.user,
            hello.credentials.get("password", b""),
            hello.vhost,
            origin,
            self._cluster.now_ms,
            let_in,
            deny,
        )
        if own_key is None or not self.auth.own_key:
            self._evaluate(attempt, fresh=False)
        elif compare_digest(own_key, self.auth.own_key):
            attempt.let_in(True)
        else:
            self._refuse(attempt, "the internal credential is no longer valid: the node restarted")

    def authenticate_user(
        self,
        user: str,
        password: bytes,
        origin: Origin,
        let_in: Callable[[bool], None],
        deny: Callable[[int, str], None],
    ) -> None:
        """Authenticate a user without opening a session. See `LoginAttempt` for the callbacks."""
        if fault := self._cluster.config.length_error("user", user, "name_bytes_max"):
            deny(Code.ACCESS_REFUSED, fault)
            return
        now_ms = self._cluster.now_ms
        self._evaluate(
            LoginAttempt(user, password, None, origin, now_ms, let_in, deny), fresh=False
        )

    def is_required(self, *, is_remote: bool) -> bool:
        """Return whether a client must log in."""
        return self.auth.requires_login(self._access, is_remote=is_remote)

    @property
    def has_users(self) -> bool:
        """Whether this node's replica has reached the creation of the first user."""
        return bool(self._access.changed)

    def refresh(self, then: Callable[[], None]) -> None:
        """Call `then` once this node's user list includes all changes made before this call."""
        self._reads.wait(then)
        self._reads.begin()

    # --- password checks outside the engine -----------------------------------------------

    def take_checks(self) -> list[Check]:
        """Return the next passwords to verify. Report each result with `on_check_result`."""
        checks: list[Check] = []
        if not self._waiting:
            return checks
        for login in list(self._waiting.values()):
            if len(self._running) >= CONCURRENT_CHECKS_MAX:
                break
            del self._waiting[login.key]
            self._count += 1
            self._running[self._count] = login
            checks.append(Check(self._count, login.password, login.kept))
        return checks

    def on_check_result(self, number: int, right: PasswordHash | None) -> None:
        """Handle the result of a password check. `right` is the matching hash, or None."""
        login = self._running.pop(number)
        if right is not None:
            hashes = self._hashes(self._access.get(login.user))
            known = self._verified.get(login.user, {})
            kept = {key: each for key, each in known.items() if each in hashes}
            self._verified[login.user] = {**kept, login.key: right.salt + right.digest}
            for attempt in login.attempts:
                self._evaluate(attempt, fresh=False)
            return
        self.refresh(partial(self._on_wrong_password, login))

    def _on_wrong_password(self, login: _PasswordCheck) -> None:
        """Handle a failed password check once the user list has been refreshed.

        If the user has changed in the meantime, the password may be the new one and is checked
        again.
        """
        user = self._access.get(login.user)
        if login.changed != (0 if user is None else user.changed):
            for attempt in login.attempts:
                self._evaluate(attempt, fresh=True)
            return
        who = login.user, login.address
        self._throttle.record_failure(login.key, login.changed, *who, self._cluster.now_ms)
        for attempt in login.attempts:
            self._handle_failed_login(attempt)

    def _handle_failed_login(self, attempt: LoginAttempt) -> None:
        if self._must_succeed(attempt):
            self._denials.append((attempt, bad_credentials_message(attempt.user)))
            return
        self._cluster.log(
            f"wrong password for user '{attempt.user}' from {attempt.origin.address}: this client "
            "will be rejected once security is on"
        )
        attempt.let_in(False)

    def pending_identities(self) -> Iterator[bytes]:
        """Return an iterator over the identities of clients with a pending login."""
        return iter(self._pending)

    def tick(self) -> None:
        """Send the login rejections whose delay has elapsed."""
        if self._denials:
            denials, self._denials = self._denials, []
            for attempt, text in denials:
                if attempt.came_ms + REFUSED_AFTER_MS <= self._cluster.now_ms:
                    self._refuse(attempt, text)
                else:
                    self._denials.append((attempt, text))

    # --- decisions ------------------------------------------------------------------------

    def _must_succeed(self, attempt: LoginAttempt) -> bool:
        """Return whether a failed attempt is rejected, instead of accepted as anonymous.

        The HTTP server checks a password only after it has decided that a login is required.
        """
        if self.auth.founds and not self.has_users and attempt.password and attempt.origin.is_safe:
            return True  # an anonymous session would be closed as soon as security is on
        return attempt.vhost is None or self.is_required(is_remote=attempt.origin.is_remote)

    def _evaluate(self, attempt: LoginAttempt, *, fresh: bool) -> None:
        """Accept, reject or defer a login. `fresh` means that the user list was just refreshed."""
        access, name, password, vhost = self._access, attempt.user, attempt.password, attempt.vhost
        user = access.get(name)
        is_required = self._must_succeed(attempt)
        if not is_required and (user is None or not 0 < len(password) <= PASSWORD_BYTES):
            attempt.let_in(False)
            return
        if is_required and (fault := _precheck_login(attempt.origin, password)):
            self._refuse(attempt, fault)
            return
        if user is None and not fresh:
            self._refresh_and_retry(attempt)
            return
        if not self.has_users and self.auth.admin is not None:
            self._shed_attempt(attempt, "the first user is being created: try again")
        elif not self._is_verified(user, name, password):
            changed = 0 if user is None else user.changed
            if not self._throttle.was_wrong(self._key(name, password), changed):
                self._queue_check(attempt, user)
            elif fresh:
                self._handle_failed_login(attempt)
            else:
                self._refresh_and_retry(attempt)
        elif is_required and vhost is not None and access.granted_role(name, vhost) == Role.NOBODY:
            if fresh:
                self._refuse(attempt, no_role_message(name, vhost))
            else:
                self._refresh_and_retry(attempt)
        else:
            attempt.let_in(True)

    def _refresh_and_retry(self, attempt: LoginAttempt) -> None:
        """Refresh the user list, which another node may have just changed, and retry a login."""
        if len(self._pending) > PENDING_LOGINS_MAX:
            self._shed_attempt(attempt)
            return
        self.refresh(partial(self._evaluate, attempt, fresh=True))

    def _refuse(self, attempt: LoginAttempt, text: str) -> None:
        self._cluster.counters.logins_refused += 1
        self._note_refused(attempt.user, attempt.origin.address, attempt.vhost or "", text)
        attempt.deny(Code.ACCESS_REFUSED, text)

    def _is_verified(self, user: UserRecord | None, name: str, password: bytes) -> bool:
        if user is None:
            self._verified.pop(name, None)
            return False
        known = self._verified.get(name)
        return known is not None and known.get(self._key(name, password)) in self._hashes(user)

    def _hashes(self, user: UserRecord | None) -> tuple[bytes, ...]:
        """Return the salt and digest of each of a user's unexpired passwords."""
        unix_ms = self._cluster.unix_ms
        kept = user.passwords if user is not None else ()
        return tuple(each.salt + each.digest for each in kept if not 0 < each.until_ms <= unix_ms)

    def _queue_check(self, attempt: LoginAttempt, user: UserRecord | None) -> None:
        """Queue a login attempt for a password check, unless a limit or the throttle applies."""
        name, password, address = attempt.user, attempt.password, attempt.origin.address
        key = self._key(name, password)
        login = self._waiting.get(key) or next(
            (each for each in self._running.values() if each.key == key), None
        )
        if login is None:
            waiting = [each.address for each in self._waiting.values()]
            of_address = waiting.count(address)
            if len(waiting) >= CHECKS_WAITING_MAX or of_address >= CHECKS_PER_ADDRESS_MAX:
                self._shed_attempt(attempt)
                return
            if wait_ms := self._throttle_delay_ms(name, address):
                if self._must_succeed(attempt):
                    self._note_refused(name, address, attempt.vhost or "", "too many failed logins")
                self._shed_attempt(
                    attempt,
                    f"too many wrong passwords for '{name}' from this address: try again in "
                    f"{-(-wait_ms // 1000)} s",
                )
                return
            unix_ms = self._cluster.unix_ms
            kept = (
                _DUMMY_HASHES
                if user is None
                else tuple(each for each in user.passwords if not 0 < each.until_ms <= unix_ms)
            )
            changed = 0 if user is None else user.changed
            login = _PasswordCheck(key, name, password, changed, kept or _DUMMY_HASHES, address)
            self._waiting[key] = login
        login.attempts.append(attempt)

    def _throttle_delay_ms(self, user: str, address: str) -> int:
        """Return the throttle delay before a new password check for this user and address."""
        now_ms, guesses = self._cluster.now_ms, self._throttle
        if not guesses.is_throttled(user, address, now_ms):
            return 0
        checks = (*self._waiting.values(), *self._running.values())
        is_busy = any((each.user, each.address) == (user, address) for each in checks)
        return guesses.wait_ms(user, address, now_ms) or (REFUSED_AFTER_MS if is_busy else 0)

    def _shed_attempt(self, attempt: LoginAttempt, text: str = TOO_MANY_LOGINS) -> None:
        """Skip the password check because of overload or throttling.

        A required login is rejected, and the client can retry here or on another node.
        """
        if self._must_succeed(attempt):
            self._cluster.counters.logins_refused += 1
            attempt.deny(Code.COMMAND_INVALID, text)
        else:
            attempt.let_in(False)

    def _key(self, user: str, password: bytes) -> bytes:
        """Return a keyed digest of a user and password, so that the password is not cached.

        The digest is useless outside this process.
        """
        key = self.auth.own_key[:64] or self._cluster.boot.to_bytes(8, "big")
        return hashlib.blake2b(msgspec.msgpack.encode((user, password)), key=key).digest()


TLS_REQUIRED: Final = (
    "this cluster requires TLS for remote clients: use raftmqs:// instead of raftmq:// in the URL"
)
NO_PASSWORD: Final = (
    "this cluster requires a user and a password: include them in the URL, as in "
    "raftmqs://USER:PASSWORD@HOST/VHOST, or set RAFTMQ_USER and RAFTMQ_PASSWORD"
)


def _precheck_login(origin: Origin, password: bytes) -> str:
    """Return an error message if a login fails the checks that need no hashing, otherwise ""."""
    if not origin.is_safe:
        return TLS_REQUIRED
    if not password:
        return NO_PASSWORD
    if len(password) > PASSWORD_BYTES:
        return f"the password is {len(password)} bytes long; the limit is {PASSWORD_BYTES}"
    return ""


def bad_credentials_message(user: str) -> str:
    """Return the error for a wrong user or password, without revealing which is wrong."""
    return f"user '{user}' does not exist, or the password is wrong"


def no_role_message(user: str, vhost: str) -> str:
    """Return the error for a user who has no role in a virtual host."""
    return (
        f"user '{user}' may not use virtual host '{vhost}': an admin can grant access with "
        "`raftmq user grant`"
    )
