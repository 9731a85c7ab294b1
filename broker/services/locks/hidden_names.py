"""Hides the names of locks that may contain task arguments from the monitor role.

Singleton tasks and memoized functions derive a lock's name from the call's arguments, and always
use a domain. So the names in every domain are hidden, except for those of the schedulers.

A page's cursor is a name too, and both it and a prefix would let a client search for a name one
character at a time. The node therefore keeps the real cursors, and returns references to them.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final

from msgspec.structs import replace

from broker.errors import Code
from broker.text.redaction import MASK
from broker.wire import locks as wire
from broker.wire import plans
from broker.wire.base import Replied
from broker.wire.secret_locks import hidden_name

VISIBLE_DOMAINS: Final = ("", "celery-beat")
CURSORS_MAX: Final = 10_000
"""Number of cursors that a node keeps. With an unknown one, a listing repeats that domain."""


class HiddenNames:
    """Plans the listings of locks for sessions that may not see task arguments."""

    def __init__(self, boot: int) -> None:
        self._references = (f"{MASK}@{boot:x}.{number}" for number in count())
        self._cursors: OrderedDict[tuple[str, str, str], str] = OrderedDict()
        """The real name for each (virtual host, domain, reference), oldest first."""

    def restrict(self, vhost: str, operation: wire.ListLocks) -> wire.ListLocks:
        """Return an equivalent listing whose result does not depend on a guess of a hidden name."""
        domain, after = operation.domain, operation.after
        if operation.prefix and domain is None:
            domain = ""
        elif operation.prefix and domain not in VISIBLE_DOMAINS:
            text = "filtering the locks of a domain by name requires the app role"
            raise plans.OperationRefused(Code.ACCESS_REFUSED, text)
        if after is not None and after[0] not in VISIBLE_DOMAINS:
            after = after[0], self._cursors.get((vhost, *after), "")
        return replace(operation, domain=domain, after=after)

    def hide(self, vhost: str, operation: object, plan: plans.Plan) -> plans.Plan:
        """Return the plan with the names removed from its response, if it lists locks."""
        hide: Callable[[Any], object]
        if isinstance(operation, wire.ListLocks):
            hide = partial(self._hide_in_page, vhost)
        elif isinstance(operation, wire.ListWaits):
            hide = _hide_in_waits
        else:
            return plan
        assert isinstance(plan, plans.Gather)
        join = plan.join

        def join_and_hide(answers: list[Any]) -> Replied:
            joined = join(answers)
            assert isinstance(joined, Replied)
            return Replied(joined.seq, hide(joined.value))

        return plan._replace(join=join_and_hide)

    def _hide_in_page(self, vhost: str, page: wire.LockPage) -> wire.LockPage:
        locks = [
            each if each.domain in VISIBLE_DOMAINS else replace(each, name=hidden_name(each))
            for each in page.locks
        ]
        if page.next is None or page.next[0] in VISIBLE_DOMAINS:
            return replace(page, locks=locks)
        (domain, name), reference = page.next, next(self._references)
        self._cursors[vhost, domain, reference] = name
        if len(self._cursors) > CURSORS_MAX:
            self._cursors.popitem(last=False)
        return wire.LockPage(locks=locks, next=(domain, reference))


def _hide_in_waits(waits: wire.Waits) -> wire.Waits:
    def hide(steps: list[Any]) -> list[Any]:
        return [e if e.domain in VISIBLE_DOMAINS else replace(e, name=MASK) for e in steps]

    deadlocks = [replace(each, cycle=hide(each.cycle)) for each in waits.deadlocks]
    return replace(waits, edges=hide(waits.edges), deadlocks=deadlocks)
