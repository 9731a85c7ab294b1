"""Determines what surrounds each step, which decides the errbacks that its failure calls."""

from collections.abc import Iterator
from itertools import zip_longest
from typing import NamedTuple

from tests.chaos.workflows.plan import Chain, Chord, Group, Node, Step


class Scope(NamedTuple):
    errbacks: tuple[Step, ...] = ()  #: its own, and those of replaced tasks and enclosing chords
    is_followed: bool = False  #: a chain waits for it
    is_awaited: bool = False  #: a chain or a link waits for it
    is_in_group: bool = False

    def with_errback_of(self, node: Node | None) -> Scope:
        errback = node.errback if isinstance(node, Step) else None
        return self._replace(errbacks=(*self.errbacks, errback)) if errback else self


_ALONE = Scope()


def scopes_in(node: Node, scope: Scope = _ALONE) -> Iterator[tuple[str, Scope]]:
    """Yield the name and the scope of each step."""
    match node:
        case Step():
            scope = scope.with_errback_of(node)
            scope = scope._replace(is_awaited=scope.is_awaited or bool(node.links))
            yield node.name, scope
            for each in node.replacements:
                yield from scopes_in(each, scope)
            for each in filter(None, (*node.links, node.errback, node.child)):
                yield from scopes_in(each)
        case Group():
            for part in node.parts:
                yield from scopes_in(part, Scope(scope.errbacks, is_in_group=True))
        case Chord():
            yield from scopes_in(node.header, scope.with_errback_of(node.body))
            yield from scopes_in(node.body, scope)
        case Chain():
            for part, following in zip_longest(node.parts, node.parts[1:]):
                own = scope.with_errback_of(following) if isinstance(part, Group) else scope
                own = own._replace(is_followed=True, is_awaited=True) if following else own
                yield from scopes_in(part, own)


def folded_header(replacement: Node) -> Group | None:
    """Return the header of the chord into whose body Celery folds the steps after a replaced task.

    That body becomes a chain, so a failure of the header calls neither its errbacks nor those of
    the replaced task, on any broker.
    """
    match replacement:
        case Chain((*_, Group() as header, _)) | Chord(header) | (Group() as header):
            return header
        case Chain((*_, last)):
            return folded_header(last)
    return None
