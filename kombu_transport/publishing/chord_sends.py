"""Identifies each send of a chord, and prepares the result backend for it once.

A chord's own IDs cannot tell a rerun's send from a new one, because a frozen chord keeps them. The
ID of the send travels in the body's options, so that every part has it.

Applications on other brokers use this module too, so it imports the rest of RaftMQ late.
"""

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Final
from uuid import uuid4

from kombu.utils.functional import maybe_list
lazy from django.db import router, transaction

from kombu_transport.patching import Overriding
from kombu_transport.publishing.sending import GROUP
from kombu_transport.publishing.steps import NOTE_PREFIX, NOTE_S, Steps, current_steps
from kombu_transport.runtime.which_broker import is_raftmq_app
lazy from broker.errors import Refused
lazy from kombu_transport.publishing.broker_requests import with_broker
lazy from kombu_transport.publishing.groups import sending_chord

logger = logging.getLogger(__name__)

SEND_ID: Final = "raftmq_chord_send"
IS_POLLED: Final = "raftmq_chord_is_polled"
"""Options of a chord's body. The second is its group ID if `celery.chord_unlock` finishes it."""
IS_NESTED: Final = "raftmq_chord_is_nested"
"""Option of the body of a watched chord whose header contains groups."""
WATCHED: Final = "w"
"""Starts the ID of a send that gives the chord a watch; see `results.chord_watch`."""
IS_INHERITED: Final = "raftmq_of_outer_chord"
"""Option of an errback that Celery has copied from an enclosing chord."""

_INNER_CHORDS: Final = ContextVar("raftmq_inner_chords", default=frozenset[int]())
"""The identities of the chords in the header of the chord that is being given an errback."""


def identifying_send(run: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `chord.run`."""

    @wraps(run)
    def run_identified(self: Any, /, header: Any, body: Any, *args: Any, **options: Any) -> Any:
        app = options.get("app") or self.app
        if len(args) <= 1 and _uses_raftmq(app):  # the next argument would be `app`
            for name in (SEND_ID, IS_POLLED, IS_NESTED):  # of a chord whose body this one is
                for inherited in (options, self.options, body.options):
                    inherited.pop(name, None)
            steps = current_steps()
            body.options[SEND_ID] = WATCHED + (uuid4().hex if steps is None else steps.draw())
            backend = Overriding(app.backend, apply_chord=partial(_prepare_once, app))
            options["app"] = Overriding(app, backend=backend)
            with sending_chord(app, options):
                return run(self, header, body, *args, **options)
        return run(self, header, body, *args, **options)

    return run_identified


def marking_inherited(link_error: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `chord.link_error`, which calls itself for each chord in the header."""

    @wraps(link_error)
    def link_and_mark(self: Any, /, errback: Any, *args: Any, **options: Any) -> Any:
        if id(self) in _INNER_CHORDS.get() and _uses_raftmq(self.app):
            if errback not in (self.body.options.get("link_error") or ()):  # else it is its own
                errback = errback.clone(**{IS_INHERITED: True})
        elif isinstance(links := getattr(self.body, "options", {}).get("link_error"), list):
            links[:] = [each for each in links if inherited_from(each) != errback]  # now its own
        with _INNER_CHORDS.set(frozenset(map(id, maybe_list(self.tasks) or ()))):
            return link_error(self, errback, *args, **options)

    return link_and_mark


def inherited_from(errback: Any) -> dict[str, Any] | None:
    """Return the errback of the outermost chord of which this one is a copy, if it is one."""
    options = dict(errback.get("options") or ())
    return {**errback, "options": options} if options.pop(IS_INHERITED, False) else None


def _uses_raftmq(app: Any) -> bool:
    try:
        return is_raftmq_app(app)
    except Exception:  # noqa: BLE001  from another transport, which the sender may not be using
        return False


def _prepare_once(app: Any, header: Any, body: Any, **options: Any) -> None:
    """Preparing a chord again could reset its count, while queues drop the repeated parts."""
    if (steps := current_steps()) is None:
        return _prepare(app, header, body, options)
    key, (group_id, parts) = NOTE_PREFIX + body.options[SEND_ID], header
    list(parts)  # a generator header draws its IDs now, even if nothing is prepared
    with suppress(Refused):
        if with_broker(app, lambda client: client.results.get(key)) is not None:
            return steps.repeated_chords.add(group_id)
    with Steps(key), GROUP.set(None):  # `celery.chord_unlock` must be queued before the note
        _prepare(app, header, body, options)
    try:
        with_broker(app, lambda client: client.results.put(key, b"{}", ttl=NOTE_S))
    except Refused as error:
        logger.warning("A crash would repeat the parts of chord %s: %s", group_id, error)
        steps.send_whole()
    return None


def _prepare(app: Any, header: Any, body: Any, options: dict[str, Any]) -> None:
    if _is_counted_in_transaction(backend := app.backend):
        body.options[IS_POLLED] = header[0]
        backend.fallback_chord_unlock(app.GroupResult(*header), body, **options)
    else:
        backend.apply_chord(header, body, **options)


def _is_counted_in_transaction(backend: Any) -> bool:
    """Return whether workers would not see django-celery-results' counter before a commit."""
    module = sys.modules.get("django_celery_results.backends.database")
    if module is None or not isinstance(backend, module.DatabaseBackend):
        return False
    from django_celery_results.models import ChordCounter

    return not transaction.get_autocommit(router.db_for_write(ChordCounter))
