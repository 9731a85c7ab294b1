"""Tests that an import never grants a user more access than RabbitMQ did."""

import pytest

from broker.definitions.rabbitmq_permissions import Permissions

Patterns = tuple[str, str, str]
ALL, NOTHING = (".*", ".*", ".*"), ("^$", "^$", "^$")


def entry(patterns: Patterns) -> dict[str, str]:
    configure, write, read = patterns
    place = {"user": "shop", "vhost": "my shop"}
    return {**place, "configure": configure, "write": write, "read": read}


@pytest.mark.parametrize("patterns", [ALL, ("", ".*", "^.*$"), NOTHING, ("", "", ""), ("a",) * 3])
def test_only_unrestricted_permissions_become_role(patterns: Patterns) -> None:
    found = Permissions([entry(patterns)], [], "/")
    assert found.vhosts_of("shop") == (["my shop"] if patterns == ALL else [])
    assert found.vhosts_of("other") == []
    told = [why for _, why in found.untranslatable()]
    assert len(told) == (patterns in (("", ".*", "^.*$"), ("a", "a", "a")))
    assert all(why.endswith("raftmq user grant shop --vhost 'my shop'") for why in told)


def test_topic_restriction_prevents_role_grant() -> None:
    topics = {"user": "shop", "exchange": "events", "write": "^eu", "read": ".*"}
    found = Permissions([entry(ALL)], [{**topics, "vhost": "my shop"}], "/")
    assert found.vhosts_of("shop") == []
    ((what, _),) = found.untranslatable()
    assert what.endswith("(write '^eu', read '.*' for topics of 'events')")
    assert Permissions([entry(ALL)], [topics], "/").vhosts_of("shop") == ["my shop"]
