"""Tests for authentication and authorization on three nodes, with real password hashes."""

from typing import get_args

import pytest

from broker import protocol as p
from broker.core.sessions.logins import Origin
from broker.core.sessions.roles import MINIMUM_ROLE
from broker.errors import Code
from broker.security.credentials import hash_password
from broker.wire.access import NODE, DeleteUser, EndSession, Role, SetSecurity, SetUser
from tests.broker.auth_cluster import ADMIN, KEY, ORIGINS, SHOP, AuthCluster, auth, secured_cluster
from tests.broker.three_nodes import NODES


@pytest.fixture
def party() -> AuthCluster:
    return secured_cluster()


def test_new_secured_cluster_requires_password_from_start(party) -> None:
    assert all(engine.secured for engine in party.engines.values())
    said = party.login(b"a", "shop", b"")
    assert (said.code, "requires a user and a password" in said.text) == (Code.ACCESS_REFUSED, True)
    assert said.http_address == "0.0.0.0:7652", "no address is disclosed before login"
    assert isinstance(party.login(b"b", "shop", b"of the shop", "shop"), p.Welcome)


def test_wrong_password_and_unknown_user_get_same_error_and_delay(party) -> None:
    begun = party.now_ms
    wrong = party.login(b"a", "shop", b"of the ship")
    between = party.now_ms
    unknown = party.login(b"b", "shot", b"of the shop")
    assert wrong.text.replace("shop", "shot") == unknown.text
    assert 1000 <= between - begun == party.now_ms - between
    assert party.checks == 3  # the admin's login and these two


def test_user_can_access_only_granted_virtual_hosts(party) -> None:
    said = party.login(b"a", "shop", b"of the shop", "/")
    assert said.code == Code.ACCESS_REFUSED
    assert said.text.startswith("user 'shop' may not use virtual host '/': an admin can ")


def test_many_logins_of_one_user_cost_one_hash(party) -> None:
    party.checking = False
    names = [f"worker {number}".encode() for number in range(1000)]
    for name in names:
        party.heard[name] = []
        said = p.Hello(
            p.VERSION, 0, name.ljust(16, b"-"), "shop", "shop", {"password": b"of the shop"}, 0, {}
        )
        party.send_as("n2", name, said)
    before, party.checking = party.checks, True
    party.run(3)
    assert all(isinstance(party.heard[name][0], p.Welcome) for name in names)
    assert party.checks == before + 1


def test_remote_client_must_use_tls(party) -> None:
    said = party.login(b"clear", "shop", b"of the shop", "shop")
    assert "use raftmqs:// instead of raftmq://" in said.text
    assert isinstance(party.login(b"sealed", "shop", b"of the shop", "shop"), p.Welcome)


def test_role_is_checked_for_each_operation(party) -> None:
    assert isinstance(party.login(b"a", "shop", b"of the shop", "shop"), p.Welcome)
    assert isinstance(party.ask(b"a", p.DeclareQueue(1, "pay")), p.Replied)
    for seq, operation in enumerate(
        (p.SetPolicy(2, "all", ".*", "queues", 0, {}), DeleteUser(3, "admin"), EndSession(4, 1)), 2
    ):
        said = party.ask(b"a", operation)
        assert (said.seq, said.code) == (seq, Code.ACCESS_REFUSED)
        assert "user 'shop' has app" in said.text


def test_arguments_change_only_with_the_app_role_in_the_queues_virtual_host(party) -> None:
    def change(identity, seq):
        return party.ask(identity, p.ApplyArguments(seq, "pay", "shop", {"x-max-length": 1}))

    grants = {"shop": Role.MONITOR, "mail": Role.APP}
    party.ask(b"admin", SetUser(2, "mail", SHOP, grants=grants, new=True))
    party.login(b"app", "shop", b"of the shop", "shop")
    party.login(b"monitor", "mail", b"of the shop", "shop")
    party.login(b"stranger", "mail", b"of the shop", "mail")
    party.ask(b"app", p.DeclareQueue(1, "pay"))
    assert change(b"monitor", 1).code == Code.ACCESS_REFUSED
    assert change(b"stranger", 1).code == Code.NOT_FOUND
    assert change(b"app", 2).value[:2] == [{}, {"x-max-length": 1}]


def test_operator_can_end_sessions_only_in_granted_virtual_hosts(party) -> None:
    """This includes sessions just opened at another node and not yet replicated here."""
    party.ask(b"admin", SetUser(2, "operator", SHOP, grants={"shop": Role.OPERATOR}, new=True))
    party.login(b"op", "operator", b"of the shop", "shop", node="n2")
    held = [True]
    party.on_frame = lambda source, target, frame: b"" if target == "n2" and held else frame
    others = party.login(b"a", "admin", b"of the admin").session
    own = party.login(b"b", "shop", b"of the shop", "shop").session
    party.heard[b"op"] = []
    party.send_as("n2", b"op", EndSession(1, others))
    party.send_as("n2", b"op", EndSession(2, own))
    held.clear()
    party.run(20)
    told = [each for each in party.heard[b"op"] if not isinstance(each, p.Beat | p.Resync)]
    text = f"session {others} belongs to virtual host '/', where you do not have the operator role"
    assert sorted(told, key=str) == [
        p.Confirmed((2,)),
        p.RefusedAnswer(1, Code.ACCESS_REFUSED, text),
    ]


def test_listings_show_only_granted_virtual_hosts(party) -> None:
    party.ask(b"admin", p.DeclareQueue(2, "secret"))
    party.login(b"a", "shop", b"of the shop", "shop")
    party.ask(b"a", p.DeclareQueue(1, "pay"))
    queues = party.ask(b"a", p.Inspect(2, "queues")).value
    assert [queue["name"] for queue in queues] == ["pay"]
    assert {each["vhost"] for each in party.ask(b"a", p.Inspect(3, "exchanges")).value} == {"shop"}
    assert [each["user"] for each in party.ask(b"a", p.Inspect(4, "sessions")).value] == ["shop"]
    for seq, what in enumerate(("status", "users", "security"), 5):
        assert party.ask(b"a", p.Inspect(seq, what)).code == Code.ACCESS_REFUSED
    users = party.ask(b"admin", p.Inspect(3, "users")).value
    assert [(user["name"], user["grants"]) for user in users] == [
        ("admin", {"*": "admin"}),
        ("shop", {"shop": "app"}),
    ]


def test_user_whose_role_is_revoked_is_disconnected_at_every_node(party) -> None:
    for node, identity in (("n2", b"a"), ("n3", b"b")):
        party.login(identity, "shop", b"of the shop", "shop", node=node)
        party.heard[identity] = []
    assert party.ask(b"admin", SetUser(2, "shop", grants={"shop": 0})) == p.Confirmed((2,))
    party.run(5)
    for identity in (b"a", b"b"):
        assert [each.code for each in party.heard[identity] if isinstance(each, p.Denied)] == [403]
    party.run(40)
    assert [each["user"] for each in party.ask(b"admin", p.Inspect(3, "sessions")).value] == [
        "admin"
    ]


def test_deleted_user_gets_login_error_instead_of_role_error(party) -> None:
    party.login(b"a", "shop", b"of the shop", "shop")
    party.heard[b"a"] = []
    assert party.ask(b"admin", DeleteUser(2, "shop")) == p.Confirmed((2,))
    party.run(5)
    told = [each.text for each in party.heard[b"a"] if isinstance(each, p.Denied)]
    assert told == ["user 'shop' does not exist, or the password is wrong"]


def test_user_change_does_not_end_session_of_reconnecting_client(party, monkeypatch) -> None:
    """The user changes before the node has detected that the connection is closed."""
    session = party.login(b"a", "shop", b"of the shop", "shop").session
    monkeypatch.setitem(ORIGINS, b"a", Origin("?"))
    party.ask(b"admin", SetUser(2, "other", SHOP, grants={"*": Role.APP}, new=True))
    party.run(25)
    assert session in [each["id"] for each in party.ask(b"admin", p.Inspect(3, "sessions")).value]


def test_user_demoted_to_monitor_loses_session_and_consumers(party) -> None:
    party.login(b"a", "shop", b"of the shop", "shop", node="n2")
    party.ask(b"a", p.DeclareQueue(1, "pay"), node="n2")
    party.ask(b"a", p.Consume(2, 1, "pay", 10), node="n2")
    lower = SetUser(2, "shop", grants={"shop": Role.MONITOR})
    assert party.ask(b"admin", lower) == p.Confirmed((2,))
    party.run(40)
    told = [each.text for each in party.heard[b"a"] if isinstance(each, p.Denied)]
    assert told == ["the session ended: its user may only look at the virtual host from now on"]
    assert isinstance(party.login(b"b", "shop", b"of the shop", "shop"), p.Welcome)
    (queue,) = party.ask(b"b", p.Inspect(1, "queues")).value
    assert (queue["name"], queue["consumers"]) == ("pay", 0)


def test_previous_password_stays_valid_for_requested_time(party) -> None:
    new = hash_password(b"another")
    party.ask(b"admin", SetUser(2, "shop", new, keep_ms=10_000))
    assert isinstance(party.login(b"a", "shop", b"of the shop", "shop"), p.Welcome)
    assert isinstance(party.login(b"b", "shop", b"another", "shop"), p.Welcome)
    party.run(300)
    assert isinstance(party.login(b"c", "shop", b"of the shop", "shop"), p.Denied)
    assert isinstance(party.login(b"d", "shop", b"another", "shop"), p.Welcome)


def test_last_admin_cannot_be_deleted_or_demoted(party) -> None:
    for seq, operation in enumerate(
        (DeleteUser(2, "admin"), SetUser(3, "admin", grants={"*": 1})), 2
    ):
        said = party.ask(b"admin", operation)
        assert (said.seq, said.code) == (seq, Code.PRECONDITION_FAILED)


def test_client_repeating_wrong_password_does_not_lock_out_other_clients(party) -> None:
    """A misconfigured worker restarts repeatedly at the address that all others share."""
    for number in range(25):
        said = party.login(b"old %d" % number, "shop", b"the old one", "shop")
        assert (said.code, "the password is wrong" in said.text) == (Code.ACCESS_REFUSED, True)
    assert party.checks == 2, "the admin's password, and this one"
    begun = party.now_ms
    assert isinstance(party.login(b"a", "shop", b"of the shop", "shop"), p.Welcome)
    assert party.now_ms - begun < 200


def test_rejected_password_is_accepted_once_it_is_set(party) -> None:
    assert party.login(b"a", "shop", b"another", "shop").code == Code.ACCESS_REFUSED
    held = [True]
    party.on_frame = lambda source, target, frame: b"" if target == "n2" and held else frame
    assert party.login(b"b", "shop", b"another", "shop", node="n2") is None
    party.ask(b"admin", SetUser(2, "shop", hash_password(b"another")))
    held.clear()
    for node in NODES:  # n2 has not applied the change yet
        assert isinstance(
            party.login(b"c" + node.encode(), "shop", b"another", "shop", node), p.Welcome
        )


@pytest.mark.slow
def test_password_guessing_is_throttled_with_retry_time(party) -> None:
    for number in range(13):
        party.login(b"thief", "shop", f"guess {number}".encode(), "shop")
        party.run(20 if number > 8 else 0)
    begun = party.now_ms
    said = party.login(b"a", "shop", b"of the shop", "shop")
    text = "too many wrong passwords for 'shop' from this address: try again in 3 s"
    assert (said.code, said.text) == (Code.COMMAND_INVALID, text)
    assert party.now_ms - begun < 200, "rejected immediately"
    assert "refused: too many failed logins" in {record.outcome for record in party.audit}
    assert isinstance(party.login(b"b", "admin", b"of the admin"), p.Welcome)
    assert isinstance(party.login(b"c", "shop", b"of the shop", "shop", "n2"), p.Welcome)
    party.run(60)
    assert isinstance(party.login(b"a", "shop", b"of the shop", "shop"), p.Welcome)


@pytest.mark.slow
def test_login_throttle_does_not_affect_other_addresses(party, monkeypatch) -> None:
    for number in range(13):
        party.login(b"thief", "shop", f"guess {number}".encode(), "shop")
    monkeypatch.setitem(ORIGINS, b"far", Origin("192.0.2.9", encrypted=True))
    assert isinstance(party.login(b"far", "shop", b"of the shop", "shop"), p.Welcome)


@pytest.mark.slow
def test_only_one_of_concurrent_guesses_is_checked(party) -> None:
    for number in range(11):
        party.login(b"thief", "shop", f"guess {number}".encode(), "shop")
    party.run(40)
    before, party.checking = party.checks, False
    thieves = [b"thief %d" % number for number in range(5)]
    for thief in thieves:
        party.heard[thief] = []
        credentials = {"password": b"of " + thief}
        said = p.Hello(p.VERSION, 0, thief.ljust(16, b"-"), "shop", "shop", credentials, 0, {})
        party.send_as("n1", thief, said)
    party.checking = True
    party.run(30)
    told = [
        each.code for thief in thieves for each in party.heard[thief] if isinstance(each, p.Denied)
    ]
    assert sorted(told) == [Code.ACCESS_REFUSED] + [Code.COMMAND_INVALID] * 4
    assert party.checks == before + 1


# --- enabling security


def test_security_can_be_enabled_and_disabled_while_clients_are_connected() -> None:
    party = AuthCluster(admin=ADMIN)  # Without a certificate or secret, no login is required.
    assert isinstance(party.login(b"old"), p.Welcome)
    party.run(25)
    assert [user["name"] for user in party.ask(b"old", p.Inspect(1, "users")).value] == ["admin"]
    assert isinstance(party.login(b"admin", "admin", b"of the admin"), p.Welcome)
    seen = party.ask(b"admin", p.Inspect(1, "security")).value
    assert (seen["on"], sorted(seen["nodes"])) == (False, list(NODES))
    assert ["requires a user" in each["why"] for each in seen["sessions"]] == [True]
    party.heard[b"old"] = []
    assert party.ask(b"admin", SetSecurity(2, on=True)) == p.Confirmed((2,))
    party.run(1)
    assert [each.code for each in party.heard[b"old"] if isinstance(each, p.Denied)] == [403]
    assert party.ask(b"admin", SetSecurity(3, on=False)) == p.Confirmed((3,))
    assert isinstance(party.login(b"old"), p.Welcome)


def test_lagging_node_does_not_bypass_newly_enabled_security() -> None:
    party = AuthCluster(admin=ADMIN)
    party.login(b"admin", "admin", b"of the admin")
    party.run(25)
    held = [True]
    party.on_frame = lambda source, target, frame: b"" if target == "n2" and held else frame
    assert party.ask(b"admin", SetSecurity(1, on=True)) == p.Confirmed((1,))
    party.heard[b"thief"] = []
    said = p.Hello(p.VERSION, 0, b"thief".ljust(16, b"-"), "/", "admin", {}, 0, {})
    party.send_as("n2", b"thief", said)
    held.clear()
    party.run(20)
    told = [each for each in party.heard[b"thief"] if not isinstance(each, p.Beat)]
    assert [(type(each), each.code) for each in told] == [(p.Denied, 403)]


def test_resuming_session_of_another_user_does_not_grant_its_role() -> None:
    party = AuthCluster(admin=ADMIN)
    party.login(b"admin", "admin", b"of the admin")
    party.run(25)
    party.ask(b"admin", SetUser(1, "shop", SHOP, grants={"*": Role.APP}, new=True))
    old = party.login(b"without a password", "admin")
    credentials = {"password": b"of the shop"}
    said = p.Hello(p.VERSION, old.session, old.token, "/", "shop", credentials, 0, {})
    assert isinstance(party.ask(b"a", said), p.Welcome)
    party.heard[b"a"] = []
    assert party.ask(b"admin", SetSecurity(2, on=True)) == p.Confirmed((2,))
    party.run(1)
    denied = [each.text for each in party.heard[b"a"] if isinstance(each, p.Denied)]
    assert denied == ["the session does not belong to user 'shop'"]


def test_session_whose_id_was_reused_for_another_user_has_expired() -> None:
    party = AuthCluster(admin=ADMIN)
    party.run(25)
    other = party.login(b"admin", "admin", b"of the admin")
    party.ask(b"admin", SetUser(1, "shop", SHOP, grants={"*": Role.APP}, new=True))
    assert party.ask(b"admin", SetSecurity(2, on=True)) == p.Confirmed((2,))
    credentials = {"password": b"of the shop"}
    for token, code in ((bytes(16), Code.SESSION_EXPIRED), (other.token, Code.ACCESS_REFUSED)):
        hello = p.Hello(p.VERSION, other.session, token, "/", "shop", credentials, 0, {})
        assert party.ask(code.name.encode(), hello).code == code


def test_enabling_security_requires_admin_user() -> None:
    party = AuthCluster()
    party.login(b"a")
    assert party.ask(b"a", SetSecurity(1, on=True)).code == Code.PRECONDITION_FAILED


@pytest.mark.slow
def test_one_node_can_reset_lost_admin_password(party) -> None:
    new = hash_password(b"a new one")
    party.doors["n3"] = auth(admin=new, resets_admin=True)
    party.start("n3")
    party.run(60)
    assert isinstance(party.login(b"a", "admin", b"of the admin"), p.Denied)
    assert isinstance(party.login(b"b", "admin", b"a new one"), p.Welcome)
    assert party.ask(b"b", SetUser(1, "admin", hash_password(b"the next"))) == p.Confirmed((1,))
    party.run(30)  # n3 still has the reset option
    assert isinstance(party.login(b"c", "admin", b"the next"), p.Welcome)


def test_internal_client_logs_in_with_node_key_instead_of_password(party) -> None:
    def web_hello(key: bytes) -> p.Hello:
        return p.Hello(p.VERSION, 0, b"of a web request", "shop", "shop", {"node": key}, 0, {})

    assert isinstance(party.ask(b"web", web_hello(KEY)), p.Welcome)
    assert party.ask(b"web", p.SetPolicy(1, "all", ".*", "queues", 0, {})).code == 403
    assert party.ask(b"other", web_hello(b"x" * 32)).code == 403


def test_internal_node_user_can_list_all_virtual_hosts(party) -> None:
    """The node lists resources on behalf of monitor users and has no account of its own."""
    said = p.Hello(p.VERSION, 0, b"of a web request", "shop", NODE, {"node": KEY}, 0, {})
    assert isinstance(party.ask(b"web", said), p.Welcome)
    party.ask(b"admin", p.DeclareQueue(2, "pay"))
    for seq, what in enumerate(("exchanges", "queues", "sessions"), 1):
        seen = party.ask(b"web", p.Inspect(seq, what)).value
        assert "/" in {each["vhost"] for each in seen}, what
    assert party.ask(b"web", p.Inspect(4, "users")).code == Code.ACCESS_REFUSED


def test_internal_clients_stay_on_their_node(party) -> None:
    """Only this node has their key, and their traffic never leaves the machine."""
    said = p.Hello(p.VERSION, 0, b"of a web request", "shop", "shop", {"node": KEY}, 0, {})
    assert party.ask(b"clear", said).nodes == []
    assert party.ask(b"admin", SetUser(2, "admin", hash_password(b"another"))) == p.Confirmed((2,))
    assert isinstance(party.ask(b"clear", p.DeclareQueue(1, "pay")), p.Replied)


def test_user_just_added_at_another_node_can_log_in(party) -> None:
    held = []
    party.on_frame = lambda source, target, frame: b"" if target == "n2" and held else frame
    held.append(True)  # n2 does not receive the new user
    party.ask(b"admin", SetUser(2, "new", SHOP, grants={"*": Role.APP}, new=True))
    held.clear()
    assert isinstance(party.login(b"a", "new", b"of the shop", node="n2"), p.Welcome)


def test_password_just_changed_at_another_node_is_accepted(party) -> None:
    held = [True]
    party.on_frame = lambda source, target, frame: b"" if target == "n2" and held else frame
    party.ask(b"admin", SetUser(2, "shop", hash_password(b"another")))
    party.heard[b"a"] = []
    credentials = {"password": b"another"}
    said = p.Hello(p.VERSION, 0, b"a" * 16, "shop", "shop", credentials, 0, {})
    party.send_as("n2", b"a", said)
    party.check()  # against n2's stale password
    held.clear()
    party.run(20)
    told = [type(each) for each in party.heard[b"a"] if not isinstance(each, p.Beat)]
    assert told == [p.Welcome]


def test_connection_has_at_most_one_pending_login(party) -> None:
    """Otherwise, an unauthenticated client could exhaust memory during the password check."""
    party.heard[b"a"] = []
    for number in range(100):
        credentials = {"password": b"a guess", "more": bytes(10_000)}
        said = p.Hello(p.VERSION, 0, b"%16d" % number, "shop", "shop", credentials, 0, {})
        party.send_as("n1", b"a", said)
    party.run(30)
    told = [each.code for each in party.heard[b"a"] if isinstance(each, p.Denied)]
    assert told == [403]


def test_every_operation_has_minimum_role() -> None:
    assert set(MINIMUM_ROLE) == set(get_args(p.AnyOperation))


def test_client_receives_heartbeats_during_password_check(party) -> None:
    """Otherwise, clients of a busy node would try the next one, which repeats the check."""
    party.checking = False
    party.heard[b"a"] = []
    said = p.Hello(p.VERSION, 0, b"a" * 16, "shop", "shop", {"password": b"of the shop"}, 0, {})
    party.send_as("n1", b"a", said)
    party.run(60)
    assert [type(answer) for answer in party.heard[b"a"]] == [p.Beat] * 3
    party.checking = True
    party.run(10)
    assert p.Welcome in map(type, party.heard[b"a"])


def test_one_user_cannot_take_all_sessions(party) -> None:
    party.ask(
        b"admin", SetUser(2, "other", hash_password(b"right"), grants={"*": Role.APP}, new=True)
    )
    most = 20
    assert party.engines["n1"].change_limits({"sessions_max": most}) == ""
    party.run_until(lambda: party.engines["n1"].limits()["sessions_max"] == most)
    answers = [
        party.login(b"worker %d" % number, "shop", b"of the shop", "shop") for number in range(most)
    ]
    codes = [getattr(answer, "code", None) for answer in answers]
    assert codes == [None] * 17 + [Code.RESOURCE_EXHAUSTED] * 3  # the admin has one session
    assert answers[-1].text.startswith("user 'shop' has 17 of 20 sessions")
    assert isinstance(party.login(b"other", "other", b"right"), p.Welcome)
    assert isinstance(party.login(b"admin 2", "admin", b"of the admin"), p.Welcome)


@pytest.mark.parametrize("name", ["shop ", " shop"])
def test_names_with_leading_or_trailing_spaces_are_rejected(party, name: str) -> None:
    """In listings, such names are indistinguishable from others."""
    new = SetUser(2, name, SHOP, grants={"shop": Role.APP}, new=True)
    assert party.ask(b"admin", new).code == Code.INVALID_ARGUMENT
    grant = SetUser(3, "shop", grants={name: Role.APP})
    assert party.ask(b"admin", grant).code == Code.INVALID_ARGUMENT


def test_verified_password_stays_cached_after_other_user_changes(party) -> None:
    """A new check would be rejected while logins are throttled."""
    party.login(b"first", "shop", b"of the shop", "shop")
    before = party.checks
    party.ask(b"admin", SetUser(2, "shop", grants={"reports": Role.MONITOR}))
    assert isinstance(party.login(b"second", "shop", b"of the shop", "shop"), p.Welcome)
    later = hash_password(b"later")
    party.ask(b"admin", SetUser(3, "shop", later, keep_ms=3_600_000))
    assert isinstance(party.login(b"third", "shop", b"of the shop", "shop"), p.Welcome)
    assert party.checks == before
    party.ask(b"admin", SetUser(4, "shop", later))
    assert party.login(b"fourth", "shop", b"of the shop", "shop").code == Code.ACCESS_REFUSED
