"""The actions that return the timeline of a task or group, and the stages of its workflow."""

from contextlib import suppress
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.task_ids import trim
from broker.errors import ConfigError
from broker.tasks.workflow.stage_views import WorkflowStages
from broker.tasks.workflow.views import Story
from broker.wire.access import Role
lazy from broker.actions.tasks.stages_as_text import stages_text
lazy from broker.client import Client
lazy from broker.tasks.workflow.builder import TimelineBuilder, UnknownId
lazy from broker.tasks.workflow.queues import Searches
lazy from broker.tasks.workflow.reader import WorkflowReader

LISTED_DEFAULT: Final = 20
LISTED_MAX: Final = 10_000


class ShowTimeline(ReadAction):
    """Show the timeline of a task, group or chord, and what it is waiting for.

    ID may also identify a task that has not been sent yet, as returned by `chord(...)` or
    `chain(...)`.
    """

    command = "task story"
    path = "/tasks/{id}/story"
    role = Role.APP
    operation_name = "getTaskStory"
    asks_for_vhost = True

    id: str
    limit: Annotated[
        int,
        Meta(
            ge=1, le=LISTED_MAX, description="Maximum number of group members or children to list."
        ),
        InCommand(metavar="N"),
    ] = LISTED_DEFAULT

    def __post_init__(self) -> None:
        self.id = _checked_id(self.id)

    def act(self, client: Client) -> Story:
        return TimelineBuilder(client, self.id, self.limit).build()


class ShowStages(ReadAction):
    """Show the stages of the whole workflow that a task or group belongs to.

    Exits with 1 if the ID is unknown.
    """

    command = "task stages"
    path = "/tasks/{id}/stages"
    role = Role.APP
    operation_name = "getWorkflowStages"
    asks_for_vhost = True
    shared_s = 0.5

    id: str

    def __post_init__(self) -> None:
        self.id = _checked_id(self.id)

    def act(self, client: Client) -> WorkflowStages:
        return WorkflowReader(client, self.id).read()

    def text(self, answer: WorkflowStages) -> str:
        return stages_text(answer)


def read_timeline_and_stages(
    client: Client, id: str, limit: int
) -> tuple[Story, WorkflowStages | None]:
    """Return the results of both actions, but read the queued members of a group only once.

    The timeline comes second, because it only needs the queues to be read before the history.
    """
    id, stages = _checked_id(id), None
    searches: Searches = {}
    with suppress(UnknownId):
        stages = WorkflowReader(client, id, searches=searches).read()
    story = TimelineBuilder(client, id, limit, searches=searches).build()
    try:  # the nodes may have indexed the ID since
        return story, stages or WorkflowReader(client, id).read()
    except UnknownId as error:  # a group may be known only to the result store
        return replace(story, gaps=list(dict.fromkeys((*story.gaps, *error.gaps)))), None


def _checked_id(id: str) -> str:
    id = trim(id)
    if not id or not id.isprintable():
        raise ConfigError("the ID must be a non-empty string of printable characters")
    return id


ACTIONS: Final = (ShowTimeline, ShowStages)
