"""Tests of the warning that the application's scheduler class is not used."""

import pytest
from celery.beat import Service

from kombu_transport.beat import RaftMQScheduler
from kombu_transport.check.application import check_app
from kombu_transport.config.rules import Level
from tests.kombu_transport.checked_apps import make_app


class SiteScheduler(RaftMQScheduler):
    def setup_schedule(self):
        del self.app.conf.beat_schedule["disabled"]
        super().setup_schedule()


@pytest.mark.parametrize("kind", [SiteScheduler, f"{__name__}:SiteScheduler", "no.SiteScheduler"])
def test_check_and_beat_name_the_replaced_class(kind, caplog):
    app = make_app(beat_scheduler=kind)
    (found,) = check_app(app)
    assert found.level is Level.NOTE and ".SiteScheduler" in found.advice
    Service(app, scheduler_cls="raftmq").get_scheduler()
    assert caplog.text.count(".SiteScheduler") == 1


@pytest.mark.parametrize("kind", ["raftmq", RaftMQScheduler, "celery.beat:PersistentScheduler"])
def test_standard_schedulers_are_not_reported(kind):
    assert check_app(make_app(beat_scheduler=kind)) == []


@pytest.mark.parametrize("kind", [SiteScheduler, f"{__name__}.SiteScheduler"])
def test_derived_class_keeps_its_behavior_without_a_warning(kind, caplog):
    app = make_app(beat_scheduler=kind, beat_schedule={"disabled": {"task": "a", "schedule": 1}})
    assert "disabled" not in Service(app, scheduler_cls=kind).get_scheduler().schedule
    assert "SiteScheduler" not in caplog.text
