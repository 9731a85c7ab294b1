"""Tests for how `raftmq policy` parses settings and warns before dropping messages."""

from contextlib import nullcontext
from types import SimpleNamespace

import click
import msgspec
import pytest
from click.testing import CliRunner

from broker.actions.policy_effects import queues_losing_messages
from broker.cli import action_commands, cli
from broker.cli.named_values import settings_from
from tests.broker.cli.samples import queue


@pytest.mark.parametrize(
    ("words", "settings"),
    [
        (("message-ttl=1h", "max-length-bytes=10MB"), (3_600_000, 10_000_000)),
        (("message-ttl=1h30m", "max-length-bytes=10 MiB"), (5_400_000, 10_485_760)),
        (("message-ttl=250", "max-length-bytes=10"), (250, 10)),
        (('{"message-ttl": "2d", "max-length-bytes": "1kB"}',), (172_800_000, 1000)),
    ],
)
def test_durations_and_sizes_accept_units(
    words: tuple[str, ...], settings: tuple[int, int]
) -> None:
    assert settings_from(words) == dict(
        zip(("message-ttl", "max-length-bytes"), settings, strict=True)
    )


@pytest.mark.parametrize(
    ("word", "fault"),
    [
        ('{"message-ttl": 3600000', "not valid JSON: the last } is missing"),
        ("{message-ttl: 1}", "double quotes"),
        ("message-ttl=1M", "'1M' is not a duration: use a value such as 90s, 15m"),
        ("max-length-bytes=10k", "'10k' is not a size"),
        ("max-length=1h", "must be a whole number"),
    ],
)
def test_invalid_setting_error_shows_expected_format(word: str, fault: str) -> None:
    with pytest.raises(click.BadParameter) as wrong:
        settings_from((word,))
    assert fault in wrong.value.message


def test_queues_that_would_lose_messages_under_policy_are_identified() -> None:
    queues = [
        queue("old", ready=1, oldest_age_s=90.0),
        queue("long", ready=9),
        queue("new", ready=0),
    ]
    assert queues_losing_messages(queues, "", {"message-ttl": 60_000}) == []
    assert queues_losing_messages(queues, "", {"max-length": 8}) == ["long"]
    assert queues_losing_messages(queues, "^o", {"max-length": 0}) == ["old"]
    assert queues_losing_messages(queues, "", {"max-length": 0, "overflow": "reject-publish"}) == []
    assert queues_losing_messages(queues, "(", {"max-length": 0}) == []


@pytest.mark.parametrize(("limit", "asked"), [(8, 1), (9, 0)])
def test_policy_set_prompts_only_if_messages_would_be_dropped(
    limit: int, asked: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions, done = [], []
    client = SimpleNamespace(
        address=SimpleNamespace(vhost="/"),
        inspect=lambda what: msgspec.to_builtins([queue("long", ready=9)] * (what == "queues")),
        set_policy=lambda *told: done.append(told),
    )
    monkeypatch.setattr(action_commands, "connected", lambda url: nullcontext(client))
    monkeypatch.setattr(action_commands, "confirm", lambda text, **how: questions.append(text))
    told = CliRunner().invoke(cli, ["policy", "set", "p", "^l", f"max-length={limit}"])
    assert told.exit_code == 0, told.output
    assert questions == ["Set policy 'p', which immediately drops messages from long?"] * asked
    assert done == [("p", "^l", {"max-length": limit}, "queues", 0)]
