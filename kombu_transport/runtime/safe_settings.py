"""The settings of `safe_defaults`, and the URL option that makes them Celery's defaults.

The option is evaluated whenever one of these settings is read, because an application can set its
URL at any time and in many ways, most of which Celery does not announce. Applications on other
brokers load this module, so it must not import `broker`.
"""

import re
from collections.abc import Callable
from typing import Any, Final

from celery.utils.collections import ConfigurationView

from kombu_transport.patching import Patch

SAFE_SETTINGS: dict[str, Any] = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "worker_prefetch_multiplier": 1,
    "task_publish_retry": True,
}
"""Celery settings applied by `safe_defaults`, which also enables `confirm_publish`."""

_OPTION: Final = re.compile(r"\s*raftmqs?://.*[?&]safe_defaults=(1|%31)\s*($|[&;])", re.I | re.S)


def has_safe_option(url: object) -> bool:
    """Return whether a setting's value is a RaftMQ URL, or a list, with `safe_defaults=1`."""
    urls = url if isinstance(url, list | tuple) else [url]
    return any(isinstance(each, str) and _OPTION.match(each) for each in urls)


def uses_safe_defaults(app: Any) -> bool:
    """Return whether an application has called the function or has the option."""
    return hasattr(app, "raftmq_safe_defaults") or has_safe_option(app.conf.broker_read_url)


def own_settings(conf: Any) -> Any:
    """Return a view without Celery's defaults, which resolves namespaced and legacy names."""
    return ConfigurationView({}, conf.maps[:-1], conf._keys, conf.prefix)


def _has_defaults(conf: Any) -> bool:
    """Return False for a view without Celery's defaults, such as that of `celery report`."""
    # Only the defaults set this to None.
    return ConfigurationView({}, conf.maps[-1:], conf._keys).get("worker_agent", ...) is None


def defaulting_to_safe(get_setting: Callable[..., Any], _: object) -> Callable[..., Any]:
    def get_or_safe(conf: Any, name: Any, *args: Any, **options: Any) -> Any:
        value = get_setting(conf, name, *args, **options)  # loads the configuration
        if name in SAFE_SETTINGS and has_safe_option(conf.broker_read_url) and _has_defaults(conf):
            return own_settings(conf).get(name, SAFE_SETTINGS[name])
        return value

    return get_or_safe


SETTINGS_PATCHES: Final = (
    Patch(
        "celery.app.utils:Settings.__getitem__",
        defaulting_to_safe,
        "An application that is configured only by its URL cannot call `safe_defaults`.",
    ),
)
