"""A `three_nodes.py` cluster whose clients authenticate against real password hashes."""

from broker import protocol as p
from broker.core.sessions.logins import ClientAuth, Origin
from broker.security.credentials import hash_password, verify_password
from broker.wire.access import AuditRecord, Role, SetUser
from tests.broker.three_nodes import NODES, ThreeNodes

KEY = b"k" * 32
ADMIN = hash_password(b"of the admin", b"12345678")
SHOP = hash_password(b"of the shop", b"87654321")
ORIGINS = {b"clear": Origin("192.0.2.9"), b"sealed": Origin("192.0.2.9", encrypted=True)}


def auth(**more) -> ClientAuth:
    return ClientAuth(lambda identity: ORIGINS.get(identity, Origin("127.0.0.1")), KEY, **more)


class AuthCluster(ThreeNodes):
    """A cluster that verifies passwords and records the responses to its clients."""

    def __init__(self, *, older: dict[str, int] | None = None, **more) -> None:
        self.heard: dict[bytes, list[p.AnyAnswer]] = {}
        self.checks = 0
        self.checking = True
        self.audit: list[AuditRecord] = []
        super().__init__(doors={node: self._door(node, **more) for node in NODES}, older=older)
        self.on_client = lambda node, identity, answers: self.heard[identity].extend(answers)

    def _door(self, node: str, **more) -> ClientAuth:
        def recorded() -> list[AuditRecord]:
            return [record for record in self.audit if record.node == node]

        return auth(audit=self.audit.append, recorded=recorded, **more)

    def check(self) -> None:
        """Verify the pending passwords, as each node's event loop would."""
        for engine in self.engines.values():
            for check in engine.password_checks():
                self.checks += 1
                right = [kept for kept in check.kept if verify_password(check.password, kept)]
                engine.finish_password_check(check.number, right[0] if right else None)

    def run(self, ticks: int) -> None:
        for _ in range(ticks):
            if self.checking:
                self.check()
            super().run(1)

    def clear_audit(self) -> None:
        """Drop the audit records and wait one second to reset the log's limit on rejections."""
        self.run(20)
        self.audit.clear()

    def login(
        self, identity: bytes, user: str = "", password: bytes = b"", vhost: str = "/", node="n1"
    ) -> p.AnyAnswer:
        """Log in as a new client and return the response: `Welcome` or `Denied`."""
        credentials = {"password": password} if password else {}
        said = p.Hello(p.VERSION, 0, identity.ljust(16, b"-"), vhost, user, credentials, 0, {})
        return self.ask(identity, said, node=node)

    def ask(self, identity: bytes, operation, node: str = "n1") -> p.AnyAnswer:
        """Send an operation and return its response, or None after 2 simulated seconds."""
        self.heard[identity] = []
        self.send_as(node, identity, operation)
        for _ in range(40):
            self.run(1)
            if told := [each for each in self.heard[identity] if not isinstance(each, p.Beat)]:
                return told[0]
        return None


def secured_cluster() -> AuthCluster:
    """Return a new cluster with security enabled, an admin and one application user."""
    made = AuthCluster(admin=ADMIN, is_safe=True)
    assert isinstance(made.login(b"admin", "admin", b"of the admin"), p.Welcome)
    new = SetUser(1, "shop", SHOP, grants={"shop": Role.APP}, new=True)
    assert made.ask(b"admin", new) == p.Confirmed((1,))
    return made
