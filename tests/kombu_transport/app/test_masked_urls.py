"""Tests of password masking in the result backend URL that `celery report` prints."""

import celery.bin.celery  # noqa: F401  (loads the plugin)
import pytest
from celery import Celery

from kombu_transport.app.masked_urls import masking_all_nodes

URLS = {
    "raftmq://me:s3cret@h1:1,h2:2/shop": "raftmq://me:{}@h1:1/shop;raftmq://h2:2/shop",
    "raftmq://me:s3cret@h1:1//;raftmq://me:s3cret@h2:2//": "raftmq://me:{}@h1:1//;raftmq://h2:2//",
    "raftmq://h1:1//": "raftmq://h1:1//",
    "raftmq://me:s3cret@h1:port//": "raftmq://{}",
    "redis://:s3cret@h1/0": "of others",
}


@pytest.mark.parametrize("url", URLS)
def test_url_passwords_are_masked(url: str) -> None:
    sanitize = masking_all_nodes(lambda url, mask: "of others", None)
    assert sanitize(url, mask="****") == URLS[url].format("****")


@pytest.mark.parametrize("url", list(URLS)[:2])
def test_bugreport_lists_all_nodes_without_password(url: str) -> None:
    with Celery("report", backend=url, set_as_current=False) as app:
        report = app.bugreport()
    assert "s3cret" not in report
    assert "h1:1" in report and "h2:2" in report


def test_bugreport_masks_namespaced_broker_url() -> None:
    settings = {"CELERY_BROKER_URL": list(URLS)[1]}
    with Celery(config_source=settings, namespace="CELERY", set_as_current=False) as app:
        report = app.bugreport()
    assert "h2:2" in report and "s3cret" not in report
