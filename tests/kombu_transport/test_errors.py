"""Tests of the translation of broker errors into Kombu errors."""

import amqp.exceptions as amqp
import pytest
from kombu.exceptions import OperationalError

from broker import errors
from kombu_transport.errors import PublishFailed, is_permanent, translate_error
from kombu_transport.publishing.missing_queues import QueueMissing
from kombu_transport.transport import Transport

REFUSALS = errors.Refused.__subclasses__()
FAILURES = [errors.Unavailable, *errors.Unavailable.__subclasses__()]


@pytest.mark.parametrize("kind", REFUSALS)
def test_rejection_becomes_channel_error_with_same_code(kind: type[errors.Refused]) -> None:
    error = translate_error(kind("because"))
    assert isinstance(error, Transport.channel_errors)
    assert not isinstance(error, Transport.connection_errors)
    assert error.code == error.reply_code == kind.code
    assert "because" in str(error)


def test_standard_rejections_map_to_amqp_classes() -> None:
    assert isinstance(translate_error(errors.NotFound("")), amqp.NotFound)
    assert isinstance(translate_error(errors.ResourceLocked("")), amqp.ResourceLocked)
    assert isinstance(translate_error(errors.PreconditionFailed("")), amqp.PreconditionFailed)
    assert isinstance(translate_error(errors.AccessRefused("")), amqp.AccessRefused)


def test_reply_text_has_rabbitmq_prefix() -> None:
    error = translate_error(errors.NotFound("there is no queue 'q' in virtual host '/'"))
    assert error.reply_text == "NOT_FOUND - there is no queue 'q' in virtual host '/'"
    assert translate_error(errors.ResourceExhausted("full")).reply_text == "full"


def test_rejection_with_unknown_code_becomes_channel_error() -> None:
    error = translate_error(errors.refusal(999, "new"))
    assert isinstance(error, amqp.ChannelError) and error.code == 999


@pytest.mark.parametrize("kind", FAILURES)
def test_unavailable_becomes_recoverable_connection_error(kind: type[errors.Unavailable]) -> None:
    error = translate_error(kind("gone"))
    assert isinstance(error, Transport.recoverable_connection_errors)
    assert isinstance(error, Transport.connection_errors)
    assert not isinstance(error, OSError), "socket.timeout means that there is no event"
    assert "gone" in str(error)


def caused_by(cause: Exception, error: Exception) -> Exception:
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("kind", [*REFUSALS, *FAILURES])
def test_only_outages_and_exhausted_resources_are_retried(kind: type[errors.RaftMQError]) -> None:
    expected = kind not in (errors.ResourceExhausted, *FAILURES)
    translated = translate_error(kind("because"))
    for error in (kind("because"), translated, caused_by(translated, OperationalError())):
        assert is_permanent(error) is expected
    retried = Transport.recoverable_channel_errors + Transport.recoverable_connection_errors
    assert isinstance(translated, retried) is not expected


def test_recoverable_error_with_permanent_cause_is_retried() -> None:
    assert not is_permanent(caused_by(errors.NoRoute("deleted"), QueueMissing()))
    assert not is_permanent(caused_by(errors.ContentTooLarge("earlier"), PublishFailed()))


def test_error_that_is_its_own_cause_is_retried() -> None:
    error = OSError()
    assert not is_permanent(caused_by(error, error))


def test_config_error_is_not_translated() -> None:
    wrong = errors.ConfigError("name")
    assert translate_error(wrong) is wrong
