"""The health check for the webhook and the heartbeat URL."""

from broker.health.rules import WARNING, CheckInput, CheckResults, rule
from broker.wire.webhooks import webhook_name


@rule(
    "operations/monitoring.md#webhook-and-heartbeat",
    "Check the receiver and the node's network access, then run `raftmq webhook test`.",
)
def _check_webhooks(seen: CheckInput) -> CheckResults:
    for name, failure in seen.status.webhook_failures.items():
        # A failing webhook could receive this warning only after it has recovered.
        if not (seen.for_webhook and name == webhook_name(heartbeat=False)):
            yield WARNING, f"Requests to the {name} are failing: {failure}.", "/webhooks"
