"""The action that ends the pause after a restore."""

from typing import Final

import msgspec

from broker.actions.action import Action, Report
from broker.errors import NotFound
from broker.wire import metadata as wire
from broker.wire.access import Role
lazy from broker.client import Client


class DeliveryResumed(msgspec.Struct, frozen=True):
    """The result of resuming delivery after a restore."""

    was_paused: bool  #: false: nothing has changed


class ResumeDelivery(Action):
    """Resume delivery in all virtual hosts of a cluster that was restored in a paused state.

    Tasks that finished after the backup run again, unless you have removed them. Queues, tasks and
    schedule entries that were paused separately stay paused. Requires the operator role in all
    virtual hosts.
    """

    command = "cluster resume"
    method = "POST"
    path = "/cluster/resume"
    role = Role.OPERATOR
    operation_name = "resumeDelivery"
    record = "resume delivery"

    def act(self, client: Client) -> DeliveryResumed:
        try:
            client.call(wire.ResumeDelivery, None)
        except NotFound:
            return DeliveryResumed(was_paused=False)
        return DeliveryResumed(was_paused=True)

    def report(self, client: Client, answer: DeliveryResumed) -> Report:
        text = (
            "resumed delivery; queues and tasks that were paused separately stay paused"
            if answer.was_paused
            else "delivery is not paused by a restore, so nothing was changed"
        )
        return Report(text, msgspec.structs.asdict(answer))


ACTIONS: Final = (ResumeDelivery,)
