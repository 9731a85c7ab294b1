"""Tests for deriving and validating queue settings from arguments and policies."""

import pytest

from broker.wire.settings import (
    NUMBER_MAX,
    RULES,
    Overflow,
    QueueSettings,
    setting_error,
    settings_of,
    without_unlimited,
)


def test_queue_without_arguments_has_default_settings() -> None:
    assert settings_of(None) == settings_of({}) == QueueSettings()


def test_every_argument_maps_to_setting() -> None:
    settings = settings_of(
        {
            "x-message-ttl": 60_000,
            "x-expires": 1,
            "x-max-length": 0,
            "x-max-length-bytes": NUMBER_MAX,
            "x-overflow": "reject-publish-dlx",
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "dead",
            "x-delivery-limit": 5,
            "x-single-active-consumer": True,
            "x-max-priority": 5,
            "x-deduplication-window": 0,
        }
    )
    assert settings == QueueSettings(
        ttl_ms=60_000,
        expires_ms=1,
        length_max=0,
        bytes_max=NUMBER_MAX,
        overflow=Overflow.REJECT_PUBLISH_DLX,
        dead_exchange="",
        dead_key="dead",
        delivery_limit=5,
        single_active=True,
        priority_max=5,
        dedup_ms=0,
    )


def test_max_priority_is_capped_at_nine() -> None:
    assert settings_of({"x-max-priority": 255}) == QueueSettings(priority_max=9)


def test_unlimited_values_are_stripped_before_replication() -> None:
    arguments = {"x-delivery-limit": -1, "x-max-priority": 0, "x-queue-type": "quorum"}
    assert without_unlimited(arguments) == {"x-queue-type": "quorum"}
    assert without_unlimited({"x-max-priority": 0}) is without_unlimited(None) is None
    kept = {"x-delivery-limit": -2, "x-max-priority": False, "x-max-length": 0}
    assert without_unlimited(kept) == kept
    for name, value in arguments.items():  # Older nodes apply the same log.
        assert isinstance(settings_of({name: value}), str) == (name != "x-queue-type")


def test_unknown_arguments_are_ignored() -> None:
    other = {"x-queue-type": "quorum", "x-queue-mode": "lazy", "x-whatever": [1], "plain": None}
    assert settings_of(other) == QueueSettings()


ARGUMENTS = [name for name, rule in RULES.items() if rule.in_arguments]


@pytest.mark.parametrize("name", ARGUMENTS)
@pytest.mark.parametrize("value", [None, 1.0, b"x", [1], {"a": 1}])
def test_argument_of_wrong_type_is_named_in_error(name: str, value: object) -> None:
    fault = settings_of({f"x-{name}": value, "x-dead-letter-exchange": "d"} | {f"x-{name}": value})
    assert isinstance(fault, str)
    assert f"'x-{name}'" in fault


@pytest.mark.parametrize(
    ("name", "value", "because"),
    [
        ("message-ttl", -1, "at least 0"),
        ("message-ttl", True, "not true or false"),
        ("message-ttl", "60000", "not a string"),
        ("message-ttl", NUMBER_MAX + 1, "at most"),
        ("expires", 0, "at least 1"),
        ("max-length", -1, "at least 0"),
        ("max-length-bytes", -5, "at least 0"),
        ("delivery-limit", -1, "at least 0"),
        ("delivery-limit", False, "not true or false"),
        ("overflow", "drop-tail", "drop-head, reject-publish, reject-publish-dlx"),
        ("overflow", 1, "must be a string"),
        ("dead-letter-exchange", 1, "must be a string"),
        ("single-active-consumer", 1, "true or false, not a whole number"),
        ("single-active-consumer", "true", "true or false, not a string"),
        ("max-priority", 0, "at least 1"),
        ("max-priority", 256, "at most 255"),
        ("deduplication-window", -1, "at least 0"),
        ("dead-letter-routing-key", "key", "x-dead-letter-exchange"),
    ],
)
def test_invalid_argument_value_is_rejected_with_reason(
    name: str, value: object, because: str
) -> None:
    fault = settings_of({f"x-{name}": value})
    assert isinstance(fault, str)
    assert fault.startswith(f"argument 'x-{name}' ")
    assert because in fault


def test_smaller_limit_of_argument_and_policy_applies() -> None:
    for name, rule in RULES.items():
        if rule.smaller:
            for argument, policy in ((5, 7), (7, 5)):
                settings = settings_of({f"x-{name}": argument}, {name: policy})
                assert isinstance(settings, QueueSettings)
                assert getattr(settings, rule.field) == 5, name


def test_argument_overrides_policy_for_other_settings() -> None:
    arguments = {
        "x-overflow": "drop-head",
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "mine",
        "x-deduplication-window": 1000,
    }
    policy = {
        "overflow": "reject-publish",
        "dead-letter-exchange": "theirs",
        "dead-letter-routing-key": "theirs",
        "deduplication-window": 5,
    }
    mine = QueueSettings(overflow=0, dead_exchange="", dead_key="mine", dedup_ms=1000)
    assert settings_of(arguments, policy) == mine
    theirs = QueueSettings(overflow=1, dead_exchange="theirs", dead_key="theirs", dedup_ms=5)
    assert settings_of(None, policy) == theirs


def test_policy_can_set_dead_letter_routing_key_alone() -> None:
    assert settings_of({"x-dead-letter-exchange": "d"}, {"dead-letter-routing-key": "k"}) == (
        QueueSettings(dead_exchange="d", dead_key="k")
    )


@pytest.mark.parametrize("name", ["single-active-consumer", "max-priority", "x-message-ttl", "no"])
def test_setting_unsupported_in_policies_is_named_in_error(name: str) -> None:
    assert f"'{name}' is not a policy setting" in setting_error(name, 1)
    assert isinstance(settings_of(None, {name: 1}), str)


def test_policy_settings_are_validated_like_arguments() -> None:
    assert setting_error("message-ttl", 5) == ""
    assert "setting 'message-ttl' must be at least 0" in setting_error("message-ttl", -5)
