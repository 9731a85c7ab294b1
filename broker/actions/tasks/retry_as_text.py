"""Terminal output for the preview and the result of a retry or a redrive."""

from collections.abc import Iterable, Sequence
from typing import Final

from broker.tables import dotted_names, fit_output, with_short_names
from broker.tasks.repair.effect_views import RetryEffects
from broker.text.formatting import printable

ERRBACKS_HINT: Final = (
    "add --no-skip-errbacks if the errbacks only reported the failure, but not if they undid work, "
    "as a refund does"
)


def awaiting_worker_lines(queues: Iterable[str]) -> list[str]:
    """Name the queues with lost tasks that cannot be retried or dismissed yet."""
    return [
        f"a lost task has yet to be finalized: start a worker for queue '{printable(name)}' if it "
        "has none, and repeat this command"
        for name in queues
    ]


def effect_lines(effects: RetryEffects) -> list[str]:
    """Describe the effects of a retry, with short task names on a terminal."""
    return shortened(effects.lines(), effects)


def shortened(lines: Sequence[str], effects: RetryEffects, tasks: Iterable[str] = ()) -> list[str]:
    """Return lines in which `tasks` and the tasks in `effects` have short names on a terminal."""
    names = [*tasks, *effects.errbacks, *effects.next_steps, *effects.repeated_steps]
    names += dotted_names(" ".join(effects.warnings))
    return fit_output(lambda: "\n".join(with_short_names(x, names) for x in lines)).splitlines()
