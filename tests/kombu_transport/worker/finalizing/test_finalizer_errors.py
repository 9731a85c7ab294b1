"""Tests of the errors after which the finalizer stops retrying."""

from types import SimpleNamespace

import pytest
from celery.exceptions import BackendStoreError

from broker.errors import AccessRefused, ContentTooLarge, ResourceExhausted
from kombu_transport.errors import translate_error
from kombu_transport.results.states import to_store_error
from kombu_transport.worker.finalizing.finalizer import _cannot_continue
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
