"""Renders a transition table for the manual."""

from __future__ import annotations

from broker.locks.transitions import MOVES, OwnerEvent, OwnerState


def drawing() -> str:
    """Return a Mermaid diagram with one arrow for each pair of connected states.

    Rejections and transitions that keep the state are omitted, except for ungranted requests.
    """
    arrows: dict[tuple[OwnerState, OwnerState], list[str]] = {}
    for (state, event), move in sorted(MOVES.items()):
        if not move.refusal and (
            state is not move.to or event in (OwnerEvent.TRY, OwnerEvent.MEET)
        ):
            said = f" / {move.outcome.name}" if move.outcome is not None else ""
            arrows.setdefault((state, move.to), []).append(f"{_words(event)}{said}")
    lines = ["stateDiagram-v2", f"    [*] --> {OwnerState.FREE.name}"]
    for (state, to), labels in arrows.items():
        lines.append(f"    {state.name} --> {to.name}: {'<br>'.join(labels)}")
    return "\n".join(lines) + "\n"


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
