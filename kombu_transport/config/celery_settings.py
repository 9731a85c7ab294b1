"""Changes the settings of a Celery application, whichever broker it uses."""

from typing import Any

lazy from celery.utils.text import match_case


def assign_setting(conf: Any, name: str, value: object) -> None:
    """Set a Celery setting, overriding the value in the configuration source.

    If the application has assigned a namespaced name, such as `CELERY_BROKER_URL`, that shadows an
    assignment to the plain name.
    """
    namespaced = match_case(conf.prefix + name, conf.prefix) if conf.prefix else name
    conf[namespaced if namespaced in conf else name] = value
