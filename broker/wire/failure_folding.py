"""Limits the length of a list of failure causes by combining ("folding") the rare causes.

The result has three kinds of entries:

- The most frequent causes have one entry each, such as "KeyError: 'currency'".
- Less frequent causes have one entry per task and exception class, such as "KeyError (other
  messages)".
- All remaining causes share the entry "(other errors)".

Both shards and clients fold their lists, and a folded list can be merged and folded again. Every
failed run is still counted.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from broker.wire.tasks import OTHER_TASKS, FailureCause

CAUSES_MAX: Final = 200
"""Number of the most frequent causes that are always listed individually."""
GROUPS_MAX: Final = 200
"""Maximum number of entries for the remaining causes, grouped by task and exception class."""
EXACT_CAUSES_MAX: Final = 2000
"""Maximum number of distinct failure causes that a search tracks individually.

Up to this limit, rare causes are combined only once, at the end of the search, so the count of
every listed cause is exact.
"""

OTHER_MESSAGES: Final = " (other messages)"
OTHER_ERRORS: Final = "(other errors)"


def fold_causes(causes: Iterable[FailureCause], keep: int = CAUSES_MAX) -> list[FailureCause]:
    """Combine the rare failure causes, and return all entries, most frequent first.

    The result has at most `keep + GROUPS_MAX + 1` entries, and the same total count as `causes`.
    Each (task, cause) pair must occur only once in `causes`. The inputs are not modified.
    """
    listed: list[FailureCause] = []
    rest: list[FailureCause] = []
    groups: dict[tuple[str, str], list[FailureCause]] = {}
    for failure in _by_frequency(causes):
        if failure.cause == OTHER_ERRORS:
            rest.append(failure)
        elif not failure.folded and len(listed) < keep:
            listed.append(failure)
        else:
            # Without an exception, a cause starts with the state of the run instead.
            kind = failure.cause.partition(": ")[0].removesuffix(OTHER_MESSAGES)
            groups.setdefault((failure.task, kind), []).append(failure)
    sums = _by_frequency(
        group[0] if len(group) == 1 else _sum(group, cause=kind + OTHER_MESSAGES)
        for (_, kind), group in groups.items()
    )
    listed += sums[:GROUPS_MAX]
    if rest := rest + sums[GROUPS_MAX:]:
        listed.append(_sum(rest, task=OTHER_TASKS, cause=OTHER_ERRORS, error=""))
    return _by_frequency(listed)


def is_fold_label(cause: str) -> bool:
    """Return whether `cause` is the label of a combined entry, such as "(other errors)".

    A real cause can end in the same words, but it has a colon before its message.
    """
    return cause == OTHER_ERRORS or (cause.endswith(OTHER_MESSAGES) and ": " not in cause)


def _by_frequency(causes: Iterable[FailureCause]) -> list[FailureCause]:
    return sorted(causes, key=lambda each: (-each.count, -each.last_ms))


def _sum(causes: list[FailureCause], **labels: str) -> FailureCause:
    total = replace(causes[0], folded=True, **labels)
    for failure in causes[1:]:
        total.add(failure)
    return total
