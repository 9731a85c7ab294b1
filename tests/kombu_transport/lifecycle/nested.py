"""Workflows with one failing task, in shapes for which Celery leaves other tasks pending."""

from collections.abc import Callable
from typing import Any

from celery import chain, chord, group

Step = Callable[[str], Any]

BODIES_OF_FAILED_CHORDS = (
    *("first body", "inner body", "inner chain 1"),
    *("outer body", "body after inner chain", "body after inner step", "body after ignored"),
    "body after ignored step",
)
"""The only unsent tasks whose errbacks Celery calls."""


def nested_workflows(failing: Callable[[], Any], running: Callable[[], Any], unsent: Step) -> list:
    """Return the workflows, built from three signature factories.

    Every task created by `unsent` must fail without running.
    """

    def failing_chord(body: Any) -> Any:
        return chord([running(), failing()], body)

    def ignored() -> Any:
        return failing().set(ignore_result=True)

    return [
        chain(ignored(), unsent("after ignored 1"), unsent("after ignored 2")),
        chord(
            [chain(ignored(), unsent("ignored step")), running()], unsent("body after ignored step")
        ),
        chain(ignored(), chord([running(), running()], unsent("chord after ignored"))),
        chord(
            [chain(ignored(), chord([running(), running()], unsent("ignored inner"))), running()],
            unsent("body after ignored"),
        ),
        chain(failing(), group(unsent("later group 1"), unsent("later group 2"))),
        chain(failing(), chord([running(), running()], unsent("later chord"))),
        chain(failing_chord(unsent("first body")), unsent("step 1"), unsent("step 2")),
        failing_chord(chain(unsent("chained body 1"), unsent("chained body 2"))),
        chord([failing_chord(unsent("inner body")), running()], unsent("outer body")),
        chord(
            [chain(failing_chord(unsent("inner chain 1")), unsent("inner chain 2")), running()],
            unsent("body after inner chain"),
        ),
        chord(
            [chain(failing(), chord([running(), running()], unsent("inner step"))), running()],
            unsent("body after inner step"),
        ),
    ]
