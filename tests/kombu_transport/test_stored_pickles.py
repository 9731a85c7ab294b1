"""Tests that what earlier releases have pickled into results and messages still loads."""

import pickle

from kombu_transport import Hold, TaskState
from kombu_transport.publishing.missing_queues import QueueMissing
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.worker.outcome.unsent_steps import ChordBlocked


def test_task_state_of_0_1_0_loads():
    stored = (
        b"cmsgspec._utils\nrebuild\np0\n(ckombu_transport.task_states\nTaskState\np1\n(dp2\nVid\n"
        b"p3\nVa\np4\nsVstate\np5\nVQUEUED\np6\nsVresult_state\np7\nVPENDING\np8\nsVname\np9\nV\n"
        b"p10\nsVqueue\np11\nVcelery\np12\nsVdue\np13\nNsVworker\np14\ng10\nsVsince\np15\nNs"
        b"Vdeliveries\np16\nI0\nsVreason\np17\ng10\nstp18\nRp19\n."
    )
    expected = TaskState(id="a", state="QUEUED", result_state="PENDING", queue="celery")
    assert pickle.loads(stored) == expected


def test_async_result_of_0_1_0_loads_with_its_backend():
    result = pickle.loads(
        b"ccelery.app.base\n_unpickle_appattr\np0\n(VAsyncResult\np1\n(Va\np2\n"
        b"ccelery.backends.base\nunpickle_backend\np3\n(ckombu_transport.results\nRaftMQBackend\n"
        b"p4\n(t(dp5\nVexpires\np6\nI86400\nsVurl\np7\nVraftmq://127.0.0.1:1//\np8\nstp9\nRp10\n"
        b"NNNtp11\ntp12\nRp13\n."
    )
    assert (result.id, type(result.backend)) == ("a", RaftMQBackend)
    assert result.backend.url == "raftmq://127.0.0.1:1//"


def test_publish_error_of_0_1_0_loads():
    error = pickle.loads(
        b"ckombu_transport.missing_queues\nQueueMissing\np0\n(I312\nVno queue\np1\nNV\np2\ntp3\n"
        b"Rp4\n(dp5\nVmessage\np6\ng1\nsVreply_code\np7\nI312\nsVreply_text\np8\ng1\ns"
        b"Vmethod_sig\np9\nNsVmethod_name\np10\ng2\nsb."
    )
    assert (type(error), error.reply_code, error.reply_text) == (QueueMissing, 312, "no queue")


def test_hold_of_a_0_2_0_preview_loads():
    hold = pickle.loads(
        b"ckombu_transport.holds\nHold\np0\n(F5.0\ntp1\nRp2\n(dp3\nVseconds\np4\nF5.0\nsb."
    )
    assert (type(hold), hold.seconds) == (Hold, 5)


def test_chord_error_of_0_4_0_loads():
    error = pickle.loads(
        b"ckombu_transport.worker.workflows\nChordBlocked\np0\n(Vclaimed\np1\ntp2\nRp3\n."
    )
    assert (type(error), error.args) == (ChordBlocked, ("claimed",))
