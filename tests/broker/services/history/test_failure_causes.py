"""Tests that failure causes ignore random IDs and that the number of causes is bounded."""

import random
import string
from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.errors import Refused
from broker.services.history import blocks, search
from broker.tasks.model import failure_causes as causes
from broker.wire import failure_folding
from broker.wire.failure_folding import CAUSES_MAX, EXACT_CAUSES_MAX, GROUPS_MAX, fold_causes
from broker.wire.task_ends import EndState, TaskEnd
from broker.wire.tasks import OTHER_TASKS, EndedTask, TaskFilter, add_causes
from tests.broker.services.history.support import word
from tests.broker.services.history.task_cluster import TaskCluster, end

BASE62 = string.ascii_letters + string.digits


def failure(message: str, error: str = "E", task: str = "shop.pay") -> TaskEnd:
    return end(task, EndState.FAILURE, "id", error=error, message=message)


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        ("Request req_hKKb3Kks: expired", "Request req_#: expired"),
        ("Request req_QzXvbNwpLtRkja: expired", "Request req_#: expired"),
        ("no intent 'pi_3MtwBwLkdIwHu7ix28a3tqPa'", "no intent 'pi_#'"),
        ("GET /users/01ARZ3NDEKTSV4RRFFQ69G5FAV/cart", "GET /users/#/cart"),
        ("no row cjld2cjxh0000qzrmn831i7rn", "no row #"),
        ("HTTPSConnectionPool(host='api')", "HTTPSConnectionPool(host='api')"),
        ("getUserById raised XmlHttpRequestError", "getUserById raised XmlHttpRequestError"),
        ("psycopg2 has no b64decode or OAuth2Token", "psycopg# has no b#decode or OAuth#Token"),
        ("HTTP 502 Bad Gateway for page 17", "HTTP 502 Bad Gateway for page #"),
        ("no column shop_orderItem.unit_price", "no column shop_orderItem.unit_price"),
    ],
)
def test_cause_masks_random_ids_and_keeps_identifiers(message: str, cause: str) -> None:
    assert causes.cause_of(failure(message)) == f"E: {cause}"


@pytest.mark.parametrize(
    ("prefix", "alphabet", "length"),
    [
        ("req_", BASE62, 14),
        ("", BASE62, 22),
        ("", string.ascii_uppercase + string.digits, 26),
        ("", string.ascii_lowercase + string.digits, 25),
    ],
)
def test_cause_masks_nearly_all_random_ids(prefix: str, alphabet: str, length: int) -> None:
    rng = random.Random(1)
    ids = (prefix + "".join(rng.choices(alphabet, k=length)) for _ in range(1000))
    counts = Counter(causes.cause_of(failure(f"no {id} here")) for id in ids)
    assert counts[f"E: no {prefix}# here"] >= 980


@pytest.mark.slow
@given(
    st.lists(st.lists(st.tuples(*3 * [st.sampled_from("abcd")]), max_size=40), max_size=4),
    st.integers(0, 5),
)
def test_merging_rare_causes_repeatedly_keeps_totals_and_stays_within_limit(
    parts, keep: int
) -> None:
    folded, total = [], 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(failure_folding, "GROUPS_MAX", 3)
        for part in parts:
            known = {(each.task, each.cause): each for each in folded}
            rows = (EndedTask(at, "/", "q", failure(*each)) for at, each in enumerate(part))
            add_causes(known, map(causes.failure_of, rows))
            folded, total = fold_causes(known.values(), keep), total + len(part)
            assert sum(each.count for each in folded) == total
            assert len({(each.task, each.cause) for each in folded}) == len(folded) <= keep + 4
            assert all(each.folded == failure_folding.is_fold_label(each.cause) for each in folded)


def test_failure_summary_lists_frequent_causes_and_merges_rare_ones() -> None:
    worker = TaskCluster().worker()
    noise = [failure(f"no user {word(n)}") for n in range(CAUSES_MAX + 100)]
    worker.run([failure("disk full", "OSError"), *noise, *3 * [failure("timeout")]])
    found = worker.tasks.failures()
    assert [(each.cause, each.count, each.folded) for each in found[:2]] == [
        ("E (other messages)", 101, True),
        ("E: timeout", 3, False),
    ]
    assert "OSError: disk full" in [each.cause for each in found]
    assert len(found) == CAUSES_MAX + 2
    with pytest.raises(Refused, match="filter by task and error"):
        worker.tasks.history(TaskFilter(cause=found[0].cause))


def test_failure_summary_merges_task_names_beyond_limit() -> None:
    worker = TaskCluster().worker()
    worker.run([failure("timeout", task=word(n)) for n in range(CAUSES_MAX + GROUPS_MAX + 50)])
    found = worker.tasks.failures()
    assert len(found) == CAUSES_MAX + GROUPS_MAX + 1
    assert (found[0].task, found[0].cause, found[0].count) == (OTHER_TASKS, "(other errors)", 50)


@pytest.mark.slow
def test_failure_query_cost_scales_with_blocks_not_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    worker, decoded = TaskCluster(nodes=("n1",)).worker(), []
    for block in range(20):
        noise = [failure(f"no user {word(500 * block + n)}") for n in range(500)]
        worker.run(noise + 12 * [failure("timeout")])

    def decode_causes(packed: bytes):
        listed = blocks.decode_causes(packed)
        decoded.extend(listed)
        return listed

    monkeypatch.setattr(search, "decode_causes", decode_causes)
    found = worker.tasks.failures()
    assert sum(each.count for each in found) == 20 * 512
    assert (found[1].cause, found[1].count) == ("E: timeout", 240)
    assert len(found) == CAUSES_MAX + 1 and len(decoded) < 2 * EXACT_CAUSES_MAX
    (rare,) = worker.tasks.failures(TaskFilter(cause=f"E: no user {word(7)}"))
    assert rare.count == 1


@pytest.mark.slow
def test_blocks_from_earlier_releases_yield_same_causes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = TaskCluster()
    worker = cluster.worker()
    ends = [failure(f"Request req_hKK{word(n)}3Kks failed") for n in range(blocks.BLOCK_ROWS)]
    summary = blocks._summary
    with monkeypatch.context() as earlier:
        for module in (blocks, causes):
            earlier.setattr(module, "mask_random_ids", str)
        earlier.setattr(blocks, "_summary", lambda rows: msgspec.structs.astuple(summary(rows))[:3])
        worker.run(ends)
        cluster.run_until(lambda: len(cluster.machine().history.ids) == 1)
    worker.run(ends + ends[:1])
    cluster.run_until(lambda: len(cluster.machine().history.ids) == 2)
    masked, plain = "E: Request req_# failed", causes.plain_cause_of(ends[0])
    for wanted, count in (("", 1025), (masked, 1025), (plain, 3)):
        found = worker.tasks.failures(TaskFilter(cause=wanted))
        assert [(each.cause, each.count) for each in found] == [(masked, count)]
        assert len(list(worker.tasks.runs(TaskFilter(cause=wanted)))) == count


@pytest.mark.parametrize(
    "message",
    [
        "{} Client Error: for url: https://api/orders/{}",  # requests
        "sync failed: {} Server Error: for url: https://api/orders/{}",
        "Server error '{} ' for url 'https://api/orders/{}'",  # httpx
        "HTTP Error {}: order {}",  # urllib
        "ResponseError('too many {} error responses') on port {}",  # urllib3
        "{}, message='', url='https://api/orders/{}'",  # aiohttp
        "An error occurred ({}) when calling the HeadObject operation (max retries: {})",  # boto
        "<HttpError {} when requesting https://api/{}>",
        "Error code: {} - order {}",
        "({})\nReason: order {}",
        "<Response [{}]> for order {}",
        "status_code={} order={}",
        '"statusCode": {}, "order": {}',
        "HTTP/1.1 {} after {} ms",
        "the API returned {} for order {}",
    ],
)
def test_cause_keeps_http_status_and_masks_other_numbers(message: str) -> None:
    ends = [failure(message.format(*each)) for each in ((404, 500), (404, 501), (503, 500))]
    first, same, other = map(causes.cause_of, ends)
    assert first == same != other
    assert causes.without_statuses(first) == causes.mask_random_ids(causes.plain_cause_of(ends[0]))


@pytest.mark.parametrize(
    "message",
    ["{}", "order {} not found", "KeyError({})", "returned {} rows", "zip code {}", "status={}.5"],
)
def test_cause_masks_numbers_that_resemble_http_status(message: str) -> None:
    assert "404" not in causes.cause_of(failure(message.format(404)))


@pytest.mark.slow
def test_blocks_with_masked_statuses_match_old_and_new_causes(monkeypatch) -> None:
    cluster = TaskCluster()
    worker = cluster.worker()
    ends = [failure(f"status_code={code}") for code in (404, 503)] * (blocks.BLOCK_ROWS // 2)
    with monkeypatch.context() as earlier:
        earlier.setattr(causes, "_status_positions", lambda message: [])
        worker.run(ends)
        cluster.run_until(lambda: len(cluster.machine().history.ids) == 1)
    worker.run(ends + ends[:2])
    cluster.run_until(lambda: len(cluster.machine().history.ids) == 2)
    both = ["E: status_code=404", "E: status_code=503"]
    for wanted, listed in (("", both), ("E: status_code=#", both), (both[0], both[:1])):
        found = worker.tasks.failures(TaskFilter(cause=wanted))
        assert {each.cause: each.count for each in found} == dict.fromkeys(listed, 513)
        assert len(list(worker.tasks.kept(TaskFilter(cause=wanted)))) == 513 * len(listed)
