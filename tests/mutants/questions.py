"""Query mutants: stale, lost or unauthorized responses."""

import pytest

from broker.core.sessions.queries import QueryDispatcher
from broker.services.queues.link_index import LinkIndex
from broker.services.queues.linked import LinkSearch
from broker.services.queues.message_routes import MessagePlanner
from broker.services.queues.state_view import QueueStateView
from broker.services.queues.task_keys import TaskKeyLog
from broker.services.queues.views import QueueViews, _PageBuilder
from tests.mutants.edit import edit
from tests.mutants.judges import QUESTIONS
from tests.mutants.mutant import mutant


@mutant(QUESTIONS)
def question_served_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """A leader answers a query without confirming that it is still the leader."""
    waiting = "self._waiting.setdefault(question.shard, []).append(question)"
    edit(patch, QueryDispatcher, "_accept", waiting, "self._make_due(question)")


@mutant(QUESTIONS)
def question_served_before_it_is_applied(patch: pytest.MonkeyPatch) -> None:
    """A confirmed read is answered before its read index has been applied."""
    edit(patch, QueryDispatcher, "_release", "index > shard.applied", "False")


@mutant(QUESTIONS)
def question_asked_once(patch: pytest.MonkeyPatch) -> None:
    """A lost query or response is not retried unless the leader changes."""
    edit(patch, QueryDispatcher, "_resend_if_due", "silent or", "")


@mutant(QUESTIONS)
def question_left_with_a_deposed_leader(patch: pytest.MonkeyPatch) -> None:
    """A query is sent to a new leader only after a timeout."""
    edit(
        patch,
        QueryDispatcher,
        "_resend_if_due",
        "or self._node_of(asked.query) != asked.target",
        "",
    )


@mutant(QUESTIONS)
def page_goes_on_behind_what_was_not_looked_at(patch: pytest.MonkeyPatch) -> None:
    """After a page that ends early, the cursor skips the rest of the fetched batch."""
    edit(patch, QueueViews, "browse", "cursor if more else None", "following if more else None")


@mutant(QUESTIONS)
def page_reads_without_a_bound(patch: pytest.MonkeyPatch) -> None:
    """A page reads its maximum number of messages regardless of their size."""
    edit(
        patch,
        _PageBuilder,
        "is_full",
        "self._view.bytes_read() - self._read_before >= READ_MAX",
        "False",
    )


@mutant(QUESTIONS)
def task_found_across_virtual_hosts(patch: pytest.MonkeyPatch) -> None:
    """Any client that knows a task's ID can find the task in another virtual host."""
    edit(patch, MessagePlanner, "find", "and record.vhost == caller.vhost", "")


@mutant(QUESTIONS)
def read_waits_behind_searches(patch: pytest.MonkeyPatch) -> None:
    """Reads and searches share one line."""
    edit(patch, QueryDispatcher, "_make_due", "self._is_search(question)", "False")


@mutant(QUESTIONS)
def search_starves(patch: pytest.MonkeyPatch) -> None:
    """No search is served while reads keep arriving."""
    edit(patch, QueryDispatcher, "serve", "self._is_paused() and ", "")


@mutant(QUESTIONS)
def search_delays_write(patch: pytest.MonkeyPatch) -> None:
    """Searches do not pause for a write."""
    edit(patch, QueryDispatcher, "serve", " or self._was_busy", "")


@mutant(QUESTIONS)
def resent_query_is_queued_again(patch: pytest.MonkeyPatch) -> None:
    """Each resend of a waiting query adds to the line."""
    edit(patch, QueryDispatcher, "_accept", "(question.node, question.number) in", "None in")


@mutant(QUESTIONS)
def fingerprint_is_trusted(patch: pytest.MonkeyPatch) -> None:
    """A task whose key has the same fingerprint is found, and revoked, too."""
    edit(patch, TaskKeyLog, "find_any", " if self._has(id, key)", "")


@mutant(QUESTIONS)
def index_keeps_finished_tasks(patch: pytest.MonkeyPatch) -> None:
    """The index of task keys grows for as long as there is a backlog."""
    edit(patch, TaskKeyLog, "compact", "not is_intact", "False")


@mutant(QUESTIONS)
def inherited_task_is_not_found(patch: pytest.MonkeyPatch) -> None:
    """With many queues, a marked task is sought only in the queue that was deleted."""
    edit(patch, QueueStateView, "locate", "set(queues)", "places & {*queues}")


@mutant(QUESTIONS)
def linked_task_of_other_virtual_host_is_found(patch: pytest.MonkeyPatch) -> None:
    """A search by workflow returns the messages of every virtual host."""
    edit(patch, LinkSearch, "_read", " and record.vhost == question.vhost", "")


@mutant(QUESTIONS)
def link_index_keeps_finished_tasks(patch: pytest.MonkeyPatch) -> None:
    """A block of the link index keeps all its entries while one of its tasks waits."""
    edit(patch, LinkIndex, "prune", "count > block.count // 2", "True")


@mutant(QUESTIONS)
def link_index_reads_fresh_tasks(patch: pytest.MonkeyPatch) -> None:
    """The leader indexes tasks that a worker is about to finish."""
    edit(patch, LinkSearch, "run_maintenance", "led.ends.append", "led.ends.appendleft")


@mutant(QUESTIONS)
def link_index_keeps_scarce_memory(patch: pytest.MonkeyPatch) -> None:
    """The link index makes a node reject messages that it would have had memory for."""
    edit(patch, LinkSearch, "tick", "self._has_memory(DROP_RESERVES)", "True")
