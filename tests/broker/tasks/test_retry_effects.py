"""Tests of the text that describes the effects of a retry."""

from broker.tasks.repair.effect_views import RetryEffects


def test_errback_status_names_the_errbacks_that_are_known():
    known = RetryEffects(errbacks={"refund": 1, "notify": 1}, unknown=1)
    assert known.errback_status() == "have run (refund, notify)"
    assert RetryEffects(unknown=1).errback_status() == "are unknown"
