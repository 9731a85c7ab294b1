"""Chooses the manual's section for a warning whose check covers several causes.

The cause is recognized by a phrase, because the text is all that a stored webhook event provides.
The incident tests fail if one of these phrases is reworded.
"""

from typing import Final

from broker.health.rules import AlertRule

_MEMORY: Final = ("because its memory", "memory-is-full")
_SECTIONS: Final = {
    "RaftMQRebuildBlocked": ("recover --in-place", "all-nodes-were-restored-from-snapshots"),
    "RaftMQNodeRebuilt": ("directory was damaged", "a-record-is-corrupted"),
    "RaftMQNodeNotReady": ("receiving a snapshot", "a-node-does-not-catch-up"),
    "RaftMQNoRoom": _MEMORY,
    "RaftMQNodeStandsAside": _MEMORY,
}


def help_for(rule: AlertRule, text: str) -> str:
    """Return the page and section with the remedy for one warning of a check."""
    phrase, section = _SECTIONS.get(rule.name, ("", ""))
    return f"operations/runbook.md#{section}" if section and phrase in text else rule.help
