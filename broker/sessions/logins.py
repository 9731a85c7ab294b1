"""Lets clients in: checks who they are before shard 0 gives them a session.

    Hello --> clients need not log in, and there is no password to check   --> let in
          --> this user and password were right here before                --> let in
          --> they were wrong right before                                 --> refused
          --> somebody guesses passwords of this user (`guesses.py`)       --> refused at once
          --> else the password is checked, in a thread of the node's loop --> right: let in
                                                                           --> wrong: refused

The engine computes no hash, because that takes 0.1 s. `checks` returns what is to be checked, and
the node's loop reports each result with `checked`. All clients with the same user and password wait
for one check. So a thousand workers that come at once cost one hash.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from hmac import compare_digest
from typing import Final, NamedTuple

import msgspec

from broker.cluster.cluster import Cluster
from broker.errors import Code
from broker.metadata.users import UserRecord
from broker.protocol import Hello
from broker.sessions.guesses import Guesses
from broker.sessions.topology_reads import TopologyReads
from broker.wire.access import PASSWORD_BYTES, PASSWORD_COST, AuditRecord, PasswordHash, Role

CHECKS_AT_ONCE: Final = 2
CHECKS_WAITING_MAX: Final = 64
CHECKS_OF_ADDRESS_MAX: Final = 16
"""Passwords of one address that may wait for a check: the rest of the room is for others."""
REFUSED_AFTER_MS: Final = 1000
"""How long after its `Hello` a client with a wrong password is refused. So the time does not tell
whether there is such a user."""
TOO_MANY: Final = "too many passwords wait to be checked: try again later"
UNDECIDED_MAX: Final = 10_000
"""Clients that may wait until it is decided about them. This is for a cluster without a majority:
clients come again and again, and nobody can say whether there is such a user."""
OWN_KEY: Final = "node"
"""The credential by which this node's own HTTP server opens sessions for its users."""

_NOBODY: Final = (PasswordHash(bytes(16), b"", cost=PASSWORD_COST),)
"""Checked for a user that does not exist, so that the answer takes as long."""


class Origin(NamedTuple):
    """Where a client's connection comes from."""

    address: str = ""  #: numeric; "": this process
    encrypted: bool = False

    @property
    def is_safe(self) -> bool:
        """Return whether nobody between the client and this node can read along."""
        return self.encrypted or self.address in ("", "::1") or self.address.startswith("127.")


class ClientAuth(NamedTuple):
    """What the node's process knows of clients before they log in, and of the first user."""

    origin: Callable[[bytes], Origin] = lambda identity: Origin()  #: by the client's identity
    own_key: bytes = b""  #: see `OWN_KEY`; b"": there is none
    admin: PasswordHash | None = None  #: the password with which a cluster's first user begins
    is_safe: bool = False  #: this node has all that a cluster needs on a network
    founds: bool = False
    """This node has just begun, and as far as it knows a cluster that is safe from its start."""
    audit: Callable[[AuditRecord], None] = lambda record: None
    recorded: Callable[[], list[AuditRecord]] = list  #: the last records of this node
    resets_admin: bool = False  #: the admin's password was lost, and is to be replaced by `admin`
    lacks: tuple[str, ...] = ()  #: settings without which nodes with security do not hear this one
    is_alone: bool = False  #: only this machine can reach the node's port for nodes
    warn: Callable[[str], None] = lambda text: None  #: logs what somebody should see
    handshakes_waiting: Callable[[], int] = int  #: how many connections wait for a TLS handshake


LOCAL: Final = ClientAuth()
"""All clients are in this process."""


class Check(NamedTuple):
    """A password to check, outside of the engine."""

    number: int
    password: bytes
    kept: tuple[PasswordHash, ...]  #: it must match one of these


class LoginAttempt(NamedTuple):
    """Somebody who says a user and a password: a client, or an HTTP request."""

    user: str
    password: bytes
    vhost: str | None  #: None: each request names one
    origin: Origin
    came_ms: int
    let_in: Callable[[bool], None]  #: gets whether the user has logged in
    deny: Callable[[int, str], None]  #: gets the code and the reason


@dataclass(slots=True)
class _PasswordCheck:
    """A user and a password that wait for their check, with all clients that have said them."""

    key: bytes
    user: str
    password: bytes
    changed: int  #: of the user's record; 0: there is no such user
    kept: tuple[PasswordHash, ...]
    address: str
    attempts: list[LoginAttempt] = field(default_factory=list)


class Logins:
    """Decides about each `Hello` of this node's clients."""

    def __init__(
        self,
        cluster: Cluster,
        reads: TopologyReads,
        auth: ClientAuth,
        let_in: Callable[[bytes, Hello, Origin, bool], None],
        deny: Callable[[bytes, int, str], None],
        note_refused: Callable[[str, str, str, str], None],
    ) -> None:
        """let_in: gets the client's identity, its `Hello`, where it comes from, and whether it has
        logged in.

        note_refused: gets the user, address and virtual host of a refused client, and the reason.
        """
        self._cluster, self._reads, self.auth = cluster, reads, auth
        self._access = cluster.access
        self._let_in, self._deny, self._note_refused = let_in, deny, note_refused
        self._undecided: dict[bytes, None] = {}  #: identities of these clients
        self._waiting: dict[bytes, _PasswordCheck] = {}  #: by the key of user and password, in turn
        self._running: dict[int, _PasswordCheck] = {}  #: by the number of the check
        self._count = 0
        self._right: dict[str, dict[bytes, bytes]] = {}
        """user -> key -> hash of the password that it is. It counts as long as the user has it,
        whatever else about him changes."""
        self._guesses = Guesses()
        self._denials: list[tuple[LoginAttempt, str]] = []

    def hello(self, identity: bytes, hello: Hello) -> None:
        """Decide about a client, now or later. Until then it may not ask again by the same link."""
        if identity in self._undecided:
            return
        self._undecided[identity] = None
        own_key = hello.credentials.get(OWN_KEY)
        # What is kept while the client waits is small.
        short = {} if own_key is None else {OWN_KEY: b""}
        kept = msgspec.structs.replace(hello, credentials=short)
        origin = self.auth.origin(identity)  # `let_in` must not refer to `attempt`: that is a cycle

        def let_in(logged_in: bool) -> None:
            del self._undecided[identity]
            self._let_in(identity, kept, origin, logged_in)

        def deny(code: int, text: str) -> None:
            del self._undecided[identity]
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
            self._judge(attempt, fresh=False)
        elif compare_digest(own_key, self.auth.own_key):
            attempt.let_in(True)
        else:
            self._refuse(attempt, "this node has restarted")

    def ask(
        self,
        user: str,
        password: bytes,
        origin: Origin,
        let_in: Callable[[bool], None],
        deny: Callable[[int, str], None],
    ) -> None:
        """Decide about a login without a session, now or later. See `LoginAttempt`."""
        if fault := self._cluster.config.text_fault("user", user, "name_bytes_max"):
            deny(Code.ACCESS_REFUSED, fault)
            return
        now_ms = self._cluster.now_ms
        self._judge(LoginAttempt(user, password, None, origin, now_ms, let_in, deny), fresh=False)

    def refresh(self, then: Callable[[], None]) -> None:
        """Call a function once this node's copy of the users is as new as all others are now."""
        self._reads.wait(then)
        self._reads.begin()

    # --- checks outside of the engine -----------------------------------------------------

    def checks(self) -> list[Check]:
        """Return passwords to check. Report each with `checked`."""
        checks: list[Check] = []
        if not self._waiting:
            return checks
        for login in list(self._waiting.values()):
            if len(self._running) >= CHECKS_AT_ONCE:
                break
            del self._waiting[login.key]
            self._count += 1
            self._running[self._count] = login
            checks.append(Check(self._count, login.password, login.kept))
        return checks

    def checked(self, number: int, right: PasswordHash | None) -> None:
        """Take the result of a check. right: the hash that the password matches, if any."""
        login = self._running.pop(number)
        if right is not None:
            hashes = self._hashes(self._access.get(login.user))
            known = self._right.get(login.user, {})
            kept = {key: each for key, each in known.items() if each in hashes}
            self._right[login.user] = {**kept, login.key: right.salt + right.digest}
            for attempt in login.attempts:
                self._judge(attempt, fresh=False)
            return
        self.refresh(partial(self._was_wrong, login))

    def _was_wrong(self, login: _PasswordCheck) -> None:
        """Refuse clients whose password was wrong, after a read of shard 0.

        If the read has brought a change of the user, the password may be the new one.
        """
        user = self._access.get(login.user)
        if login.changed != (0 if user is None else user.changed):
            for attempt in login.attempts:
                self._judge(attempt, fresh=True)
            return
        who = login.user, login.address
        self._guesses.note(login.key, login.changed, *who, self._cluster.now_ms)
        for attempt in login.attempts:
            self._answer_wrong(attempt)

    def _answer_wrong(self, attempt: LoginAttempt) -> None:
        if self._access.on:
            self._denials.append((attempt, no_user(attempt.user)))
            return
        self._cluster.log(
            f"a wrong password for user '{attempt.user}' from {attempt.origin.address}: once "
            "security is on, this client is refused"
        )
        attempt.let_in(False)

    def undecided(self) -> Iterator[bytes]:
        """Yield the identities of the clients about whom nothing is decided yet."""
        return iter(self._undecided)

    def tick(self) -> None:
        """Send the refusals that are due."""
        if self._denials:
            denials, self._denials = self._denials, []
            for attempt, text in denials:
                if attempt.came_ms + REFUSED_AFTER_MS <= self._cluster.now_ms:
                    self._refuse(attempt, text)
                else:
                    self._denials.append((attempt, text))

    # --- decisions ------------------------------------------------------------------------

    def _judge(self, attempt: LoginAttempt, *, fresh: bool) -> None:
        """Decide about a client. fresh: this copy of shard 0 is the newest."""
        access, name, password, vhost = self._access, attempt.user, attempt.password, attempt.vhost
        user = access.get(name)
        if not access.on and (user is None or not 0 < len(password) <= PASSWORD_BYTES):
            attempt.let_in(False)
            return
        if access.on and (fault := _fault(attempt.origin, password)):
            self._refuse(attempt, fault)
            return
        if user is None and not fresh:
            self._read(attempt)
            return
        if not self._was_right(user, name, password):
            changed = 0 if user is None else user.changed
            if not self._guesses.was_wrong(self._key(name, password), changed):
                self._wait(attempt, user)
            elif fresh:
                self._answer_wrong(attempt)
            else:
                self._read(attempt)
        elif access.on and vhost is not None and access.role(name, vhost) == Role.NOBODY:
            if fresh:
                self._refuse(attempt, no_role(name, vhost))
            else:
                self._read(attempt)
        else:
            attempt.let_in(True)

    def _read(self, attempt: LoginAttempt) -> None:
        """Decide after a read of shard 0: another node may have added the user a moment ago."""
        if len(self._undecided) > UNDECIDED_MAX:
            self._turn_away(attempt)
            return
        self.refresh(partial(self._judge, attempt, fresh=True))

    def _refuse(self, attempt: LoginAttempt, text: str) -> None:
        self._cluster.counters.logins_refused += 1
        self._note_refused(attempt.user, attempt.origin.address, attempt.vhost or "", text)
        attempt.deny(Code.ACCESS_REFUSED, text)

    def _was_right(self, user: UserRecord | None, name: str, password: bytes) -> bool:
        if user is None:
            self._right.pop(name, None)
            return False
        known = self._right.get(name)
        return known is not None and known.get(self._key(name, password)) in self._hashes(user)

    def _hashes(self, user: UserRecord | None) -> tuple[bytes, ...]:
        """Return the hashes of a user's passwords that count now, with their salts."""
        unix_ms = self._cluster.unix_ms
        kept = user.passwords if user is not None else ()
        return tuple(each.salt + each.digest for each in kept if not 0 < each.until_ms <= unix_ms)

    def _wait(self, attempt: LoginAttempt, user: UserRecord | None) -> None:
        """Let a client wait until its password is checked."""
        name, password, address = attempt.user, attempt.password, attempt.origin.address
        key = self._key(name, password)
        login = self._waiting.get(key) or next(
            (each for each in self._running.values() if each.key == key), None
        )
        if login is None:
            waiting = [each.address for each in self._waiting.values()]
            of_address = waiting.count(address)
            if len(waiting) >= CHECKS_WAITING_MAX or of_address >= CHECKS_OF_ADDRESS_MAX:
                self._turn_away(attempt)
                return
            if wait_ms := self._wait_ms(name, address):
                if self._access.on:
                    self._note_refused(name, address, attempt.vhost or "", "too many were wrong")
                self._turn_away(
                    attempt,
                    f"too many wrong passwords for '{name}' from this address: try again in "
                    f"{-(-wait_ms // 1000)} s",
                )
                return
            unix_ms = self._cluster.unix_ms
            kept = (
                _NOBODY
                if user is None
                else tuple(each for each in user.passwords if not 0 < each.until_ms <= unix_ms)
            )
            changed = 0 if user is None else user.changed
            login = _PasswordCheck(key, name, password, changed, kept or _NOBODY, address)
            self._waiting[key] = login
        login.attempts.append(attempt)

    def _wait_ms(self, user: str, address: str) -> int:
        """Return how long nobody else's password is checked for this user and address."""
        now_ms, guesses = self._cluster.now_ms, self._guesses
        if not guesses.is_guessing(user, address, now_ms):
            return 0
        checks = (*self._waiting.values(), *self._running.values())
        is_busy = any((each.user, each.address) == (user, address) for each in checks)
        return guesses.wait_ms(user, address, now_ms) or (REFUSED_AFTER_MS if is_busy else 0)

    def _turn_away(self, attempt: LoginAttempt, text: str = TOO_MANY) -> None:
        """Do not check a password now. The client may come again, and try other nodes."""
        if self._access.on:
            self._cluster.counters.logins_refused += 1
            attempt.deny(Code.COMMAND_INVALID, text)
        else:
            attempt.let_in(False)

    def _key(self, user: str, password: bytes) -> bytes:
        """Return what is remembered of a user and a password. It is useless in other processes."""
        key = self.auth.own_key[:64] or self._cluster.boot.to_bytes(8, "big")
        return hashlib.blake2b(msgspec.msgpack.encode((user, password)), key=key).digest()


IN_CLEAR: Final = (
    "this cluster serves other machines with TLS alone: begin the URL with raftmqs:// in place of "
    "raftmq://"
)
NO_PASSWORD: Final = (
    "this cluster asks for a user and a password: write them into the URL, as in "
    "raftmqs://USER:PASSWORD@HOST/VHOST, or set RAFTMQ_USER and RAFTMQ_PASSWORD"
)


def _fault(origin: Origin, password: bytes) -> str:
    """Return what is wrong with a client before its password is looked at; "" if nothing is."""
    if not origin.is_safe:
        return IN_CLEAR
    if not password:
        return NO_PASSWORD
    if len(password) > PASSWORD_BYTES:
        return f"the password has {len(password)} bytes; the limit is {PASSWORD_BYTES}"
    return ""


def no_user(user: str) -> str:
    """Return the text for a wrong user or password. It does not tell which of them is wrong."""
    return f"user '{user}' does not exist, or the password is wrong"


def no_role(user: str, vhost: str) -> str:
    """Return the text for a user who may do nothing in a virtual host."""
    return (
        f"user '{user}' may not use virtual host '{vhost}': an admin can change that with "
        "`raftmq user grant`"
    )
