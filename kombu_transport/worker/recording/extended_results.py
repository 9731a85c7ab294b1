"""Keeps `result_extended` from failing a task whose arguments the result serializer rejects."""

from copy import copy
from functools import wraps
from typing import Any

from celery.app.task import Context
from celery.exceptions import SoftTimeLimitExceeded
from kombu.exceptions import EncodeError

from kombu_transport.runtime.which_broker import is_raftmq_app


def omitting_unserializable_arguments(store_result: Any, _module: Any) -> Any:
    """Wrap `Backend.store_result`, so that it tries again without the task's arguments."""

    @wraps(store_result)
    def wrapper(backend: Any, *args: Any, **options: Any) -> Any:
        try:
            return store_result(backend, *args, **options)
        except EncodeError as error:
            if not is_raftmq_app(backend.app):
                raise
            if error.args and isinstance(cause := error.args[0], SoftTimeLimitExceeded):
                raise cause from None  # Kombu wraps any exception that interrupts a serializer
            is_extended = backend.app.conf.result_extended
            if not (is_extended and isinstance(options.get("request"), Context)):
                raise
        request = options["request"] = copy(options["request"])
        request.args = request.kwargs = None
        return store_result(backend, *args, **options)

    return wrapper
