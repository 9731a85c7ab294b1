"""Tests that the history hides the arguments of runs that did not fail, and still finds them."""

import zlib
from functools import partial

import msgspec
import pytest

from broker import protocol as p
from broker.services.history import blocks
from broker.tasks.model.headers import KEEP_ARGUMENTS, build_run_record
from broker.text.hashed_text import HashedText, TextHasher
from broker.wire.erasure import FoundErasable, Source, Unsearched
from broker.wire.features import Release
from broker.wire.task_ends import RETRIABLE, EndState, KeptMessage, ResultPlace, with_result_place
from broker.wire.tasks import FoundTasks, TaskFilter
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.history.erasing import erase, find, live_data
from tests.broker.services.history.support import assert_replicas_agree, ids
from tests.broker.services.history.task_cluster import TaskCluster, end

TOKEN = "cx41zq-5f0e7c1d9b2a48c6a3d1"
MAIL = f"(4711, 'Ann@example.org', 'Dear René Müller, open https://shop.example/reset/{TOKEN}/')"
SHOWN = "(4711, '***', '***')"


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 10)


def shown(worker):
    return {run.task_id: run.arguments for run in worker.tasks.runs(TaskFilter())}


def erasable(worker, text):
    return {each.task_id for each in find(worker, Source.RUNS, text=text) if not each.is_embedded}


def seal(cluster, worker):
    worker.run([end(id="other", arguments="('mary.ann@example.org', 'Müller, René')")] * 12)
    cluster.run_until(lambda: cluster.machine().history.ids)


def test_only_failed_runs_show_their_arguments():
    worker = TaskCluster().worker()
    worker.run([end(state=state, id=state.name, arguments=MAIL) for state in EndState])
    assert shown(worker) == {each.name: MAIL if each in RETRIABLE else SHOWN for each in EndState}


@pytest.mark.parametrize("is_sealed", [False, True])
def test_hidden_run_is_found_and_erased_by_its_words(is_sealed):
    cluster = TaskCluster()
    first, second = cluster.worker("n1"), cluster.worker("n2", queues=("r",))
    first.run([end(id="a", arguments=MAIL)])
    second.run([end(id="b", arguments=MAIL)], "r")  # with the salt of another node
    if is_sealed:
        seal(cluster, first)
    assert b"5f0e7c1d" not in live_data(cluster)
    for text in (TOKEN, "4711 MÜLLER", "shop.pay reset"):
        assert set(ids(first, text=text)) == {"a", "b"}, text
    assert not ids(first, text="5f0e7c1d")
    for text in (TOKEN, "ann@EXAMPLE.org", "rené müller"):
        assert erasable(first, text) == {"a", "b"}, text
    assert not erasable(first, "open René")
    erase(cluster, first, text=TOKEN)
    assert set(shown(first)) == ({"other"} if is_sealed else set())
    assert len(ids(first, text="mary")) == 12 * is_sealed
    assert_replicas_agree(cluster)


def test_reason_for_ignoring_hides_links_and_addresses_that_are_not_arguments():
    worker = TaskCluster().worker()
    message = f"503 from https://shop.example/reset/{TOKEN}/ for ann@example.org"
    worker.run([end(state=EndState.IGNORED, id="a", arguments="(7,)", message=message)])
    (run,) = worker.tasks.runs(TaskFilter())
    assert (run.arguments, run.message) == ("(7,)", "503 from https://shop.example/*** for ***")
    assert erasable(worker, TOKEN) == erasable(worker, "ann@example.org") == {"a"}


def test_retry_shows_class_and_status_and_is_found_by_rest_of_its_message():
    cluster = TaskCluster()
    worker = cluster.worker()
    messages = {"a": f"HTTP 503 for /reset/{TOKEN}", "b": "HTTP 503 for Ann", "c": "card 4000-0566"}
    retry = {"state": EndState.RETRY, "arguments": "(7,)", "error": "OSError"}
    worker.run([end(id=id, message=text, **retry) for id, text in messages.items()])
    seal(cluster, worker)
    causes = worker.tasks.failures(TaskFilter(states=(EndState.RETRY,)))
    counts = {each.cause: each.count for each in causes}
    assert counts == {"OSError: status 503 ***": 2, "OSError: ***": 1}
    assert b"5f0e7c1d" not in live_data(cluster) and b"4000-0566" not in live_data(cluster)
    assert ids(worker, text=TOKEN) == ["a"] and erasable(worker, "4000-0566") == {"c"}


@pytest.mark.parametrize("state", [EndState.SUCCESS, EndState.FAILURE])
def test_search_matches_an_address_as_a_whole(state):
    worker = TaskCluster().worker()
    calls = {"ann": MAIL, "bob": "('bob@example.org', 'Dear Ann')"}
    worker.run([end(state=state, id=id, arguments=text) for id, text in calls.items()])
    assert (
        ids(worker, text="ann@example.org") == ids(worker, text="dear ANN@example.org") == ["ann"]
    )


def test_search_reads_only_blocks_with_hidden_word(monkeypatch):
    cluster = TaskCluster()
    worker = cluster.worker()
    worker.run([end(id=str(n), arguments=f"('user{n}',)") for n in range(50)])
    cluster.run_until(lambda: len(cluster.machine().history.ids) == 5)
    decoded, decode = [], blocks.decode_block
    monkeypatch.setattr(blocks, "decode_block", lambda value: decoded.append(1) or decode(value))
    assert ids(worker, text="user17") == ["17"] and len(decoded) == 1


@pytest.mark.parametrize("is_sealed", [False, True])
def test_erasure_searches_hashes_of_truncated_arguments_and_counts_partial_runs(is_sealed):
    cluster, encode = TaskCluster(), TextHasher(b"worker").encode
    worker = cluster.worker()
    worker.run(
        [
            end(id="deep", arguments="({'a': {...}},)", kept=encode(TOKEN)),
            end(id="numbers", arguments="(1, ...)", kept=encode(TOKEN)),
            end(id="large", arguments="(1, ...)", kept=encode(TOKEN, is_partial=True)),
            end(id="older worker", arguments="('long…"),
            end(id="older worker, numbers", arguments="(1, ...)"),
            end(id="hidden by sender", arguments="(...) {...}"),
        ]
    )
    if is_sealed:
        seal(cluster, worker)
    assert erasable(worker, TOKEN) == {"deep", "numbers", "large"}
    for text, count in ((TOKEN, 2), ("absent", 3)):
        wanted = TaskFilter(text=text)
        reply = worker.call(lambda seq, wanted=wanted: p.FindErasable(seq, Source.RUNS, wanted))
        assert msgspec.convert(reply, FoundErasable).truncated == {"shop.pay": count}
    assert_replicas_agree(cluster)


@pytest.mark.parametrize("is_sealed", [False, True])
def test_erasure_searches_compressed_messages_and_counts_unreadable_data(is_sealed, monkeypatch):
    def failure(id, kind, headers, body):
        content = p.Content({"content_type": kind}, {"task": "t", **headers}, body)
        return end(
            state=EndState.FAILURE, id=id, kept=KeptMessage("", "q", 0, p.encode_content(content))
        )

    def unsearched():
        total, after, wanted = Unsearched(), (), TaskFilter(text="absent")
        while after is not None:
            build = partial(p.FindErasable, source=Source.RUNS, filter=wanted, after=after)
            step = msgspec.convert(worker.call(build), FoundErasable)
            total.add(step.unsearched)
            after = step.next
        return total

    monkeypatch.setattr("broker.services.history.erasable.STEP_BYTES", 1)  # stop within blocks
    cluster = TaskCluster()
    worker, body = cluster.worker(), zlib.compress(f'[["{TOKEN}"]]'.encode() * 9)
    gzip = {"compression": "application/x-gzip"}
    hidden = end(id="result", arguments=MAIL.replace(TOKEN, ""))
    for runs in (
        [failure(id, "application/json", gzip, body) for id in "ab"],
        [failure("sealed", "x/sealed", {}, b"\x01\x02")],
        [with_result_place(hidden, ResultPlace.UNREADABLE)],
    ):
        worker.run(runs + [end(id="other")] * 10 * is_sealed)
    cluster.run_until(lambda: len(cluster.machine().history.ids) == 3 * is_sealed)
    assert erasable(worker, TOKEN) == {"a", "b"}
    assert unsearched() == Unsearched({"shop.pay": 1}, [("shop.pay", "result")])
    assert_replicas_agree(cluster)


def test_hashes_are_not_logged_until_every_node_can_read_them():
    worker = TaskCluster(older={"n3": Release.V0_5}).worker()
    worker.run([end(id="a", arguments="(1, ...)", kept=TextHasher(b"").encode(TOKEN))])
    assert ids(worker) == ["a"] and not erasable(worker, TOKEN)


def test_clients_neither_receive_hashes_nor_store_invalid_ones():
    worker = TaskCluster().worker()
    forged = b"not hashes", msgspec.msgpack.encode(HashedText(bytes(8), "W W", bytes(6)))
    worker.run([end(id="a", arguments=MAIL), *(end(id="forged", kept=each) for each in forged)])
    reply = worker.call(lambda seq: p.SearchHistory(seq, TaskFilter(), messages=True))
    (row,) = msgspec.convert(reply, FoundTasks).rows
    assert (row.end.task_id, row.end.kept) == ("a", None)


def test_shadow_name_and_explicitly_kept_arguments_are_shown():
    worker = TaskCluster().worker()
    calls = {"named": {"shadow": "mail [eu]"}, "kept": {KEEP_ARGUMENTS: True}}
    headers = [{"task": "t", "id": id, "argsrepr": MAIL, **more} for id, more in calls.items()]
    worker.run([build_run_record(each, EndState.SUCCESS, 1) for each in headers])
    assert shown(worker) == {"named": f"{SHOWN} [mail [eu]]", "kept": MAIL}


def test_arguments_are_hidden_only_once_every_node_can_erase_them():
    cluster = TaskCluster(older={"n3": Release.V0_5})
    worker = cluster.worker()
    worker.run([end(id="before", arguments=MAIL)])
    del cluster.older["n3"]
    cluster.run_until(lambda: not cluster.engines["n1"]._cluster.lacks(Release.V0_6))
    worker.run([end(id="after", arguments=MAIL)])
    seal(cluster, worker)
    assert (shown(worker)["before"], shown(worker)["after"]) == (MAIL, SHOWN)
    assert set(ids(worker, text=TOKEN)) == erasable(worker, TOKEN) == {"before", "after"}


def test_hidden_run_is_found_after_restore(tmp_path):
    cluster = TaskCluster()
    worker = cluster.worker()
    worker.run([end(id="a", arguments=MAIL)])
    seal(cluster, worker)
    take_backup(cluster, tmp_path / "backup")
    restored = restore_cluster(tmp_path / "backup").worker()
    assert ids(restored, text=TOKEN) == ["a"] and erasable(restored, TOKEN) == {"a"}


def test_backup_has_no_finished_message_or_erased_run(tmp_path):
    cluster = TaskCluster()
    worker = cluster.worker()
    worker.call(lambda seq: p.Publish(seq, "", "q", False, 0, {}, MAIL.encode()))
    worker.settle(worker.deliveries(), ends=[end(id="a", arguments=MAIL)])
    worker.run([end(state=EndState.FAILURE, id="b", arguments=MAIL)])
    erase(cluster, worker, task_id="b")
    worker.call(lambda seq: p.Publish(seq, "", "q", False, 0, {}, b"still queued"))
    take_backup(cluster, tmp_path / "backup")
    data = (tmp_path / "backup").read_bytes()
    assert b"still queued" in data and TOKEN.encode() not in data
    assert [each.name for each in tmp_path.iterdir()] == ["backup"]
