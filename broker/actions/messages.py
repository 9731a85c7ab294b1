"""The action that shows a single message."""

from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.messages_as_text import message_text
from broker.actions.shell_words import command_line
from broker.wire.access import Role
from broker.wire.queues import PREVIEW_MAX, MessageView
lazy from broker.client import Client


class ShowMessage(ReadAction):
    """Show a message with its headers, body and timeline."""

    command = "message show"
    path = "/queues/{vhost}/{name}/messages/{id}"
    role = Role.APP
    operation_name = "getMessage"
    ends_if_missing = True

    name: Annotated[str, InCommand(name="queue")]
    id: Annotated[int, Meta(ge=0), InCommand(name="number")]

    def act(self, client: Client) -> MessageView | None:
        return client.message(self.name, self.id, preview=PREVIEW_MAX)

    def text(self, answer: MessageView) -> str:
        return message_text(answer)

    def missing(self, client: Client) -> str:
        return (
            f"message {self.id} is not in queue '{self.name}': it may have been acknowledged, "
            "deleted or moved"
        )

    def hint(self) -> str:
        return f"run `{command_line('queue browse', self.name)}` to list the messages"


ACTIONS: Final = (ShowMessage,)
