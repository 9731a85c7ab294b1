"""Terminal output for the timeline of a task or group."""

from collections.abc import Iterator, Sequence
from operator import itemgetter
from textwrap import indent

from broker.actions.tasks.history_as_text import run_error_text
from broker.tables import Columns, fields, format_item_table, one_line, short_name, with_short_names
from broker.tasks.model.labels import label_of
from broker.tasks.model.status import Status
from broker.tasks.workflow.views import GroupStory, Remainder, Story, StoryEvent, TaskLine, TaskList
from broker.text.formatting import count_text, duration_text, printable, timestamp_text


def timeline_text(story: Story, *, with_details: bool = True, workflow: str = "") -> str:
    """Format a timeline: the summary, followed by the events and the related tasks.

    Args:
        with_details: Whether to include the task's ID, arguments and traceback.
        workflow: The text of the whole workflow, which precedes the related tasks.
    """
    sections = (*_own_sections(story, with_details), workflow, *_related_sections(story))
    return "\n\n".join(filter(None, sections))


def _own_sections(story: Story, with_details: bool) -> Iterator[str]:
    named = filter(None, (story.task, *story.before))
    yield with_short_names(story.sentence, (line.task for line in named))
    if (task := story.task) is not None:
        if with_details:
            yield "\n".join(fields((("id", task.task_id), ("arguments", task.arguments or None))))
        yield "\n".join(map(_event, story.events))
        if with_details:
            runs = (task, *story.runs[::-1])
            traceback = next((run.traceback for run in runs if run.traceback), "")
            yield indent("\n".join(map(printable, traceback.splitlines())), "  ")


def _related_sections(story: Story) -> Iterator[str]:
    yield _table("Preceded by:", story.before, story.now_ms)
    yield _table("Parents, starting with the root:", story.parents, story.now_ms)
    yield _list("Children:", story.children, story.now_ms)
    if story.remainder is not None:
        yield _remainder(story.remainder)
    if story.header is not None:
        yield _group("Chord header: group", story.header, story)
    if story.group is not None:
        yield _group("Member of group" if story.task else "Group", story.group, story)
    yield "\n".join(f"Incomplete: {printable(gap)}" for gap in story.gaps)


def _event(event: StoryEvent) -> str:
    when = "now" if event.at_ms is None else timestamp_text(event.at_ms)
    return f"{when:<23}  {one_line(event.text)}"


def _remainder(rest: Remainder) -> str:
    rows: list[tuple[object, ...]] = []
    for number, step in enumerate(rest.steps, 1):
        kind = step.kind.replace("_", " ")
        for line in step.tasks:
            did_not_run = line.state == Status.NOT_SENT and rest.is_stopped and not rest.retried_as
            state = label_of(Status.NOT_RUN if did_not_run else line.state)
            rows.append((number, kind, line.task, state, line.task_id, line.arguments))
        if (more := step.size - len(step.tasks)) or not step.size:
            rows.append((number, kind, f"... and {more:,} more" if more else None, None, None, ""))
    names = ("STEP", "KIND", "TASK", "STATE", "TASK ID", "ARGUMENTS")
    columns: Columns = {name: itemgetter(at) for at, name in enumerate(names)}
    lines = ["Followed by:", format_item_table(rows, columns, kept=4)]
    if more := rest.step_count - len(rest.steps):
        lines.append(f"... and {count_text(more, 'more step')} (use --limit to see them)")
    if rest.retried_as:
        lines.append(f"The task was retried as {printable(rest.retried_as)}.")
    elif rest.sentence:
        lines.append(rest.sentence)
    return "\n".join(lines)


def _group(title: str, group: GroupStory, story: Story) -> str:
    title = f"{title} {group.group_id}"
    if group.body is not None and group.body.task_id != story.id:
        title += f", with chord body {short_name(group.body.task)} {group.body.task_id}"
    title += ":" if group.sentence in story.sentence else f". {group.sentence}"
    return _list(printable(title), group.parts, story.now_ms) or printable(title)


def _list(title: str, some: TaskList, now_ms: int) -> str:
    text = _table(title, some.tasks, now_ms)
    if (more := sum(some.states.values()) - len(some.tasks)) > 0:
        counts = ", ".join(f"{count:,} {label_of(state)}" for state, count in some.states.items())
        text += f"\n... and {more:,} more (use --limit to see them). Total: {counts}"
    return text


def _table(title: str, lines: Sequence[TaskLine], now_ms: int) -> str:
    columns: Columns = {
        "TASK ID": lambda line: line.task_id,
        "STATE": lambda line: label_of(line.state),
        "TASK": lambda line: line.task or None,
        "QUEUE": lambda line: line.queue or None,
        "WORKER": lambda line: line.worker or None,
        "RUN TIME": lambda line: _ran(line, now_ms),
        "NOTE": lambda line: "; ".join(filter(None, (run_error_text(line), line.note))),
        "ARGUMENTS": lambda line: line.arguments,
    }
    return f"{title}\n{format_item_table(lines, columns, kept=3)}" if lines else ""


def _ran(line: TaskLine, now_ms: int) -> str | None:
    if line.begun_ms is None or line.state == Status.RESERVED:
        return None
    return duration_text(((line.ended_ms or now_ms) - line.begun_ms) / 1000)
