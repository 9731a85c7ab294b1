"""Recognizes the canvases that Celery 5.7 gets wrong on Redis without any fault.

After a change to the generator, check this with `--broker redis --backend redis --faults none`.
"""

from typing import NamedTuple

from tests.chaos.workflows.plan import Chain, Chord, Ending, Group, Node, Step


class Place(NamedTuple):
    is_part: bool = False  #: a chord waits for the node
    is_followed: bool = False  #: a chain waits for the node
    has_callbacks: bool = False  #: the node inherits links or errbacks from a replaced task


_ALONE = Place()


def is_mishandled(node: Node, place: Place = _ALONE) -> bool:
    if isinstance(node, Step):
        if node.links or node.errback:
            place = place._replace(has_callbacks=True)
        return any(map(is_mishandled, node.links)) or any(
            _is_bad_replacement(each, place) for each in node.replacements
        )
    if isinstance(node, Group):
        return any(map(is_mishandled, node.parts))
    if isinstance(node, Chord):
        # A header's failure reaches only a body that is a single task, and nothing beyond it.
        is_simple = isinstance(node.body, Step) and not (place.is_part or place.is_followed)
        return (
            (_raises(node.header) and not is_simple)
            or is_mishandled(node.body, place)
            or any(is_mishandled(part, Place(is_part=True)) for part in node.header.parts)
        )
    first, *rest = node.parts
    if isinstance(first, Group):
        first = Chord(first, rest.pop(0))
    if not rest:
        return is_mishandled(first, place)
    return is_mishandled(first, place._replace(is_followed=True)) or is_mishandled(
        Chain(tuple(rest)), place
    )


def _is_bad_replacement(node: Node, place: Place) -> bool:
    """If it mixes chords and chains, it is not counted, and callbacks run too early or twice."""
    if isinstance(node, Group):
        node = Chord(node, Step("celery.accumulate"))
    is_mixed = isinstance(node, Chord) and isinstance(node.body, Chain)
    if isinstance(node, Chain):
        is_mixed = not all(isinstance(part, Step) for part in node.parts)
    return (is_mixed and (place.is_part or place.has_callbacks)) or is_mishandled(node, place)


def _raises(node: Node) -> bool:
    """Return whether a node fails without any fault."""
    if isinstance(node, Step):
        endings = {scripts[0].ending for scripts in node.attempts}
        return Ending.RAISE in endings or any(map(_raises, node.replacements))
    parts = (node.header, node.body) if isinstance(node, Chord) else node.parts
    return any(map(_raises, parts))
