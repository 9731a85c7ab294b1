"""Workflows of each shape, in which one task is special."""

from typing import Any

from celery import chain, chord, group

from broker.tasks.workflow.stage_views import StageRow, WorkflowStages
from tests.kombu_transport.shop import Shop


def build(shop: Shop, shape: str, **how: Any) -> Any:
    """Return a canvas. `how` has the special task's arguments; see `story_app.part`."""
    s, refund, alert = (
        shop.step,
        shop.app.signature("shop.refund"),
        shop.app.signature("shop.alert"),
    )

    def fetches() -> list[Any]:
        return [s("fetch"), s("fetch", **how), s("fetch")]

    def chains() -> list[Any]:
        return [each | s("parse") for each in fetches()]

    def five(header: list[Any]) -> Any:
        return chain(
            s("prepare"), chord(header, s("merge").on_error(refund)), s("report"), s("notify")
        )

    def pair(name: str) -> Any:
        return group(s(name), s(name))

    shapes = {
        "chain": lambda: (
            s("prepare") | s("fetch", **how).on_error(alert) | s("notify").on_error(refund)
        ),
        "callback": lambda: s("fetch", **how).set(link=[s("notify")]),
        "chain as errback": lambda: s("fetch", **how).on_error(s("report") | s("notify")),
        "long parts": lambda: chain(
            group([chain(each, *[s("parse") for _ in range(7)]) for each in fetches()[:2]]),
            *[s("report") for _ in range(5)],
        ),
        "group": lambda: group(fetches()),
        "group of chains": lambda: group(chains()),
        "chord": lambda: chord(fetches(), s("merge").on_error(refund)),
        "chord of chains": lambda: chord(chains(), s("merge") | s("report")),
        "chord of chords": lambda: chord(
            [chord(fetches(), s("parse")), chord(pair("fetch"), s("parse"))], s("merge")
        ),
        "two chords": lambda: chain(pair("prepare"), s("merge"), group(fetches()), s("report")),
        "group as body": lambda: chord(pair("prepare"), group(fetches())),
        "nightly": lambda: s("nightly", five(fetches())),
        "nightly chains": lambda: s("nightly", five(chains())),
        "unsent groups": lambda: chain(
            s("prepare", **how).on_error(refund), pair("fetch"), s("merge"), pair("notify")
        ),
        "branches": lambda: s("nightly", s("fetch", **how) | s("parse"), s("report") | s("notify")),
        "replaced by task": lambda: s("replace", s("fetch", **how)) | s("notify"),
        "replaced by group": lambda: s("prepare") | s("replace", group(fetches())) | s("notify"),
        "replaced part": lambda: chord(
            [s("replace", s("fetch", **how) | s("parse")), s("parse")], s("merge")
        ),
        "replaced member": lambda: group(
            s("parse"), s("replace", pair("parse") | s("fetch", **how) | s("notify"))
        ),
        "replaced before chord": lambda: chain(
            s("replace", s("parse")), s("fetch", **how), pair("notify"), s("merge")
        ),
        "long chain": lambda: chain(
            *[s("prepare") for _ in range(12)], s("fetch", **how), *[s("parse") for _ in range(12)]
        ),
    }
    return shapes[shape]()


_MARKS = {"success": "+", "failure": "!", "not_run": "-", "not_sent": ".", "running": ">"}
_MARKS |= {"replaced": "~", "triggered": "*", "unknown": "?", "waiting": "_"}


def sketch(workflow: WorkflowStages) -> str:
    """Return a workflow in one line, with a mark for each task and brackets around groups."""

    def rows(some: list[StageRow]) -> str:
        return " ".join(
            sorted(
                row.task.rpartition(".")[2]
                + "".join(_MARKS.get(state, f"({state})") * n for state, n in row.states.items())
                for row in some
            )
        )

    stages = (
        " & ".join(
            sorted(rows(b.rows) if b.kind == "tasks" else f"[{rows(b.rows)}]" for b in stage.boxes)
        )
        for stage in workflow.stages
    )
    return " / ".join(filter(None, (" | ".join(stages), rows(workflow.errbacks))))
