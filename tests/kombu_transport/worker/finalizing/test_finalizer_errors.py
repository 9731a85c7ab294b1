"""Tests of the errors after which the finalizer stops retrying."""

import sqlite3
from types import SimpleNamespace

import pytest
from celery.exceptions import BackendStoreError

from broker.errors import AccessRefused, ContentTooLarge, ResourceExhausted
from kombu_transport.errors import translate_error
from kombu_transport.results.states import to_store_error
from kombu_transport.worker.finalizing.finalizer import _cannot_continue, _is_data_error
from kombu_transport.worker.finalizing.plans import is_hopeless
from kombu_transport.worker.finalizing.reasons import FinalizeReason


def as_raised_by_store_result(error):
    outer = BackendStoreError(str(error))
    outer.__cause__ = to_store_error(error)
    return outer


@pytest.mark.parametrize("wrap", [translate_error, to_store_error, as_raised_by_store_result])
@pytest.mark.parametrize(
    ("kind", "stops"), [(ContentTooLarge, True), (AccessRefused, False), (ResourceExhausted, False)]
)
def test_finalizer_stops_only_if_the_task_itself_is_rejected(wrap, kind, stops):
    error = wrap(kind("rejected"))
    assert is_hopeless(error) == stops
    assert _cannot_continue(SimpleNamespace(reason=FinalizeReason.MERGED), error) == stops


def test_only_invalid_data_ends_the_retries_for_a_removed_task():
    assert all(map(_is_data_error, [sqlite3.DataError(), ValueError()]))
    assert not any(map(_is_data_error, [sqlite3.OperationalError(), OSError(), RuntimeError()]))
