"""Tests that any node reports the unsecured nodes of the whole cluster."""

from broker.health import run_health_checks
from broker.health.observations import observe
from broker.wire.status import Signs
from tests.broker.health.samples import HEALTHY


def test_closed_node_reports_open_peers():
    allowed = Signs(open_to_everybody="it is allowed")
    signs = {"n1": Signs(), "n2": allowed, "n3": allowed}
    found = run_health_checks(HEALTHY, signs)
    assert [(each.severity, each.text) for each in found] == [
        ("warning", "Security is off on nodes n2, n3: it is allowed.")
    ]
    (event,) = observe(HEALTHY, signs, len(HEALTHY.shards), {}).warnings.values()
    assert event.severity == "warning"
