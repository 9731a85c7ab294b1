"""The action that returns the timeline of a task or group."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.tasks.timeline.views import Story
from broker.errors import ConfigError
from broker.wire.access import Role
from broker.wire.task_ends import NAME_MAX

if TYPE_CHECKING:
    from broker.client import Client

LISTED: Final = 20
LISTED_MAX: Final = 10_000


class TellStory(ReadAction):
    """Show the timeline of a task, group or chord, and what it is waiting for.

    ID may also identify a task that has not been sent yet, as returned by `chord(...)` or
    `chain(...)`. Exits with 1 if the ID is unknown.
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
    ] = LISTED

    def __post_init__(self) -> None:
        self.id = self.id.strip()
        if not 0 < len(self.id) <= NAME_MAX or not self.id.isprintable():
            raise ConfigError(f"the ID must have 1 to {NAME_MAX} printable characters")
        if not 1 <= self.limit <= LISTED_MAX:
            raise ConfigError(f"limit is {self.limit}; it must be between 1 and {LISTED_MAX:,}")

    def act(self, client: Client) -> Story:
        from broker.actions.tasks.timeline.telling import Teller

        return Teller(client, self.id, self.limit).story()

    def text(self, answer: Story) -> str:
        from broker.actions.tasks.timeline.as_text import story_text

        return story_text(answer)


ACTIONS: Final = (TellStory,)
