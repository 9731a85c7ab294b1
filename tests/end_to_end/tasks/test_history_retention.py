"""Tests that commands and routes retry old failures, and report what the history has lost."""

import pytest

from broker.client import run_again
from broker.wire.task_ends import FAILED
from broker.wire.tasks import HISTORY_BYTES, TaskFilter
from tests.end_to_end.tasks.shop import PAY, Shop, shop
from tests.support.full_history import fill_history, record_run

__all__ = ["shop"]

pytestmark = pytest.mark.slow

INCOMPLETE = "the history is incomplete"


def test_failures_can_be_retried_after_successes_have_filled_the_history(shop: Shop) -> None:
    client = shop.client
    old, since_succeeded = shop.failed("old", 2)
    record_run(client, "celery", PAY, since_succeeded)
    record_run(client, "celery", PAY, "forgotten")
    fill_history(client, "celery", failures=False)

    assert INCOMPLETE not in shop.cli_output("task", "failures", "--since", "1h")
    assert shop.http("GET", "/history/failures")[0]["gap"] is None
    for command in ("list forgotten", f"show {old}"):
        said = shop.cli_output("task", *command.split()).lower()
        assert "incomplete: successes and other runs before" in said
    assert "may have been deleted" in shop.cli_output("task", "show", "forgotten", code=1)
    for path in ("/history?text=forgotten", "/tasks?text=forgotten", "/tasks/forgotten"):
        gap = shop.http("GET", path)["gap"]
        assert gap["runs_before_ms"] and gap["failures_before_ms"] is None
    assert "have been deleted" in shop.cli_output("key", "stats")
    shop.fix_orders()
    done = shop.json("task", "retry", "--since", "1h", "--yes")
    assert (done["sent"], done["succeeded"], done["gap"]) == (1, 1, None)
    assert done["tasks"][0]["task_id"] == old


def test_failure_is_not_retried_if_its_later_runs_may_have_been_deleted(shop: Shop) -> None:
    client = shop.client
    for number in range(20):
        client.declare_queue(f"quiet{number}")
    shards = {each["name"]: each["shard"] for each in client.inspect("queues")}
    quiet = next(name for name in shards if "quiet" in name and shards[name] != shards["celery"])
    record_run(client, quiet, PAY, "twice", fails=True)
    record_run(client, "celery", PAY, "twice")
    fill_history(client, "celery", failures=True)

    counts = run_again(client, TaskFilter(queue=quiet, states=FAILED))
    assert (counts["sent"], counts["unverified"]) == (0, 1)
    said = shop.cli_output("task", "retry", "--queue", quiet, "--yes", code=1)
    assert "1 that may have succeeded" in said and f"{INCOMPLETE}: failures before" in said
    assert "may have succeeded" in shop.cli_output("task", "retry", "twice", code=1)
    shop.cli_output("task", "retry", "twice", "--force", "--no-skip-errbacks")
    assert INCOMPLETE in shop.cli_output("task", "failures", "--error", "Unheard")
    assert shop.http("GET", "/history/failures")[0]["gap"]["failures_before_ms"]
    done = shop.http("POST", "/history/again", {"since": "1h", "dry_run": True})
    assert done["gap"]["failures_before_ms"]
    client.tasks.keep(bytes_max=HISTORY_BYTES)


def test_period_beyond_the_retention_is_reported(shop: Shop) -> None:
    assert "at most a week" in shop.cli_output("task", "stats", "--since", "30d")
    assert "at most a week" not in shop.cli_output("task", "stats", "--since", "7d")
    assert INCOMPLETE in shop.cli_output("task", "failures", "--since", "30d")
