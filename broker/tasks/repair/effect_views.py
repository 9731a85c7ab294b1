"""The effects of a retry or a redrive, as its preview and its result report them."""

from typing import Final

import msgspec

from broker.text.formatting import count_text, printable

SKIP_ERRBACKS: Final = (
    "Skip tasks whose errbacks have run or are unknown, because an errback may have undone their "
    "workflow."
)
"""The description of the option that every retry and redrive has."""


class RetryEffects(msgspec.Struct, frozen=True, kw_only=True):
    """The errbacks that failed tasks have triggered, and the steps that follow their retries.

    Each name has the number of failed tasks that lead to it. After 20 names, the rest are
    summed as `(others)`.
    """

    after_errback: int = 0  #: number of tasks whose errback, or whose chord's errback, was called
    errbacks: dict[str, int] = {}
    next_steps: dict[str, int] = {}  #: the tasks that run if the retries succeed
    unknown: int = 0  #: number of tasks whose message is missing, compressed or not JSON
    warnings: list[str] = []  #: reasons why the retries cannot complete a workflow
    repeated_steps: dict[str, int] = {}  #: with `workflow`, the next steps that were already sent

    def errback_status(self) -> str:
        """Complete the sentence "The errbacks ...", for a task that is skipped because of them."""
        return f"have run ({', '.join(self.errbacks)})" if self.errbacks else "are unknown"

    def lines(self) -> list[str]:
        """Describe the effects for a terminal."""
        lines = []
        if self.errbacks:
            tasks = count_text(self.after_errback, "task")
            lines.append(f"errbacks already ran for {tasks}: {', '.join(self.errbacks)}")
        if self.next_steps:
            lines.append(f"steps that follow: {', '.join(self.next_steps)}")
        if self.repeated_steps:
            names = ", ".join(self.repeated_steps)
            lines.append(f"steps that were already sent and will run again: {names}")
        if self.unknown:
            lines.append(
                f"errbacks and later steps are unknown for {count_text(self.unknown, 'task')} "
                "(message too large, not kept, compressed or not JSON)"
            )
        return [printable(line) for line in (*lines, *self.warnings)]
