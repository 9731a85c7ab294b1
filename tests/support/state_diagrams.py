"""Renders a transition table for the manual."""

from broker.services.locks.transitions import MOVES, OwnerEvent, OwnerState


def table() -> str:
    """Return all transitions as a Markdown table with events as rows and states as columns."""
    states = list(OwnerState)
    rows = [
        "| | " + " | ".join(f"`{state.name}`" for state in states) + " |",
        "|---" * (len(states) + 1) + "|",
    ]
    rows += [
        f"| {_words(event)} | " + " | ".join(_cell(state, event) for state in states) + " |"
        for event in OwnerEvent
    ]
    return "\n".join(rows) + "\n"


def _cell(state: OwnerState, event: OwnerEvent) -> str:
    move = MOVES.get((state, event))
    if move is None:
        return ""
    if move.refusal:
        return "406"
    to = "" if move.to is state else f"`{move.to.name}`"
    said = "" if move.outcome is None else move.outcome.name
    return " ".join(filter(None, (to, said))) or "-"


def _words(event: OwnerEvent) -> str:
    return event.name.lower().replace("_", " ")
