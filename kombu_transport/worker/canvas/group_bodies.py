"""Keeps a failed chord repairable if its body is a group."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from kombu_transport.patching import Overriding


def sparing_group_body(fail: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the method that fails a group's tasks, which were never sent, and then revokes them."""

    @wraps(fail)
    def fail_only(self: Any, /, group_callback: Any, *args: Any, **options: Any) -> Any:
        def freeze() -> Any:
            result = group_callback.freeze()
            result.revoke = lambda: None
            return result

        return fail(self, Overriding(group_callback, freeze=freeze), *args, **options)

    return fail_only
