"""The health check for hung tasks, which workers detect and list in their reports."""

from collections.abc import Iterable
from typing import Final
from urllib.parse import quote, urlencode

from broker.health.rules import WARNING, CheckInput, CheckResults, Scope, rule
from broker.text.formatting import age_text, count_text, duration_text, excerpt
from broker.wire.running_tasks import HungRun, hung_runs
from broker.wire.status import SessionStatus

WARNINGS_MAX: Final = 5
"""Maximum number of task names that are reported. The last warning counts the others."""


def hung_by_name(
    sessions: Iterable[SessionStatus],
) -> dict[tuple[str, str], list[tuple[HungRun, str]]]:
    """Group hung runs and their workers' names by virtual host and task name, longest first."""
    runs = [(run, each) for each in sessions if each.connected for run in hung_runs(each.info)]
    found: dict[tuple[str, str], list[tuple[HungRun, str]]] = {}
    for run, session in sorted(runs, key=lambda each: (-each[0].ran_s, each[0].task_id)):
        worker = str(session.info.get("worker", "?"))
        found.setdefault((session.vhost, run.task), []).append((run, worker))
    return found


@rule(
    "operations/runbook.md#a-task-hangs",
    "Find where it is stuck with `raftmq task stack ID`, then run `raftmq task terminate ID`.",
    "RaftMQTaskHung",
    "sum by (job, vhost, task) (raftmq_hung_tasks)",
    "> 0",
    "A task has been running far longer than usual: {{ $labels.task }}.",
    scope=Scope.TASK,
)
def _check_hung_tasks(seen: CheckInput) -> CheckResults:
    found = [each for each in hung_by_name(seen.reports).items() if seen.includes(*each[0])]
    shown = found if seen.for_webhook else found[:WARNINGS_MAX]
    for number, ((vhost, task), runs) in enumerate(shown, 1):
        run, worker = runs[0]
        where = "" if vhost == "/" else f" in virtual host '{excerpt(vhost)}'"
        usual = "" if run.p95_s is None else f" (usual p95: {duration_text(run.p95_s)})"
        text = (
            f"{excerpt(task, 120)}{where} may be hung: task {excerpt(run.task_id)} has been "
            f"running on {excerpt(worker)} for {age_text(run.ran_s)}{usual}."
        )
        if len(runs) > 1:
            text += f" {count_text(len(runs) - 1, 'more run')} may also be hung."
        if number == len(shown) < len(found):
            text += f" Other tasks that may be hung: {len(found) - number}."
        link = f"/tasks/{quote(run.task_id, safe='')}?{urlencode({'vhost': vhost})}"
        yield WARNING, text, link, {"vhost": vhost, "task": task}
