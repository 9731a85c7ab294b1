"""Finds the options that turn a promise off, although their value looks like a default.

Setting one of these to the value that otherwise applies is not the same as leaving it unset.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from broker.errors import ConfigError
from kombu_transport.config.checks import BACKEND_OPTIONS
from kombu_transport.config.findings import Finding, report
from kombu_transport.config.options import SILENCE_GRACE_S, limits_reconnecting, parse
from kombu_transport.config.rules import Rule


def check_side_effects(app: Any, setting: str) -> Iterator[Finding]:
    """Check `BROKER_OPTIONS` or `BACKEND_OPTIONS`. Invalid values are reported elsewhere."""
    options = app.conf[setting] or {}
    if limits_reconnecting(options):
        yield report(Rule.OUTAGE_LIMITED, f"{setting}['reconnect_timeout']")
    policy = options.get("retry_policy") if setting == BACKEND_OPTIONS else None
    if isinstance(policy, Mapping) and policy.get("max_retries") is not None:
        yield report(Rule.OUTAGE_LIMITED, f"{setting}['retry_policy']['max_retries']")
    with suppress(ConfigError):
        implied_s = parse({"session_grace": options.get("session_grace")}).silence_grace
        if implied_s < SILENCE_GRACE_S and options.get("silence_grace") is None:
            yield report(Rule.SILENCE_CAPPED, f"{setting}['session_grace']")
