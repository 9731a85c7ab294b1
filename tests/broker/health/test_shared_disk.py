"""Tests that disk warnings distinguish a node's data from the files of other programs."""

import shutil

import pytest
from msgspec.structs import replace

from broker.core.cluster.forecast import Forecast
from broker.core.cluster.pressure import shortage_text
from broker.health import run_health_checks
from broker.wire.pressure import DISK, QUEUE, RESULTS, STORE, Gauge, Usage
from broker.wire.status import Signs
from tests.broker.health.samples import HEALTHY
from tests.support.cluster import Cluster
from tests.support.commands import raftmq
from tests.support.host import real_readings

GIB = 1 << 30
FEW_RESULTS = Usage(kind=RESULTS, count=10, bytes=5000)


def disk(own, foreign):
    free = (1000 - own - foreign) * GIB
    return Gauge(resource=DISK, capacity=1000 * GIB, free=free, reserve=GIB, foreign=foreign * GIB)


def warning(**signs):
    (found,) = run_health_checks(replace(HEALTHY, signs=Signs(usage=[FEW_RESULTS], **signs)))
    return found.text


@pytest.mark.parametrize(
    ("own", "foreign", "store_max", "ending"),
    [
        (0, 3, 9000, "check other programs."),
        (1, 2, 9000, "check other programs."),
        (2, 1, 9000, "task results."),
        (3, 0, 9000, "task results."),
        (1, 2, 70, "task results."),  # the data file reaches its limit first
    ],
)
def test_forecast_names_source_of_growth(own, foreign, store_max, ending):
    forecast = Forecast()
    for minute in range(60):
        free = (store_max - own * minute) * GIB
        store = Gauge(resource=STORE, capacity=store_max * GIB, free=free, reserve=GIB)
        seconds = forecast.update(
            60.0 * minute, [store, disk(own * minute, 500 + foreign * minute)]
        )
    assert warning(full_in_s=seconds, growth_is_foreign=forecast.growth_is_foreign).endswith(ending)


def test_low_disk_warning_names_other_files_if_they_dominate():
    assert warning(disk_free=0.1, resources=[disk(1, 899)]).endswith(
        "reserved blocks take 899 GiB."
    )
    assert warning(disk_free=0.1, resources=[disk(899, 1)]).endswith("disk space free.")


def test_rejection_names_own_data_only_if_deleting_it_helps():
    assert shortage_text("n1", disk(0, 1000), FEW_RESULTS).endswith(
        "full. Other files and reserved blocks take 1000 GiB: free some space on the disk"
    )
    backlog = Usage(kind=QUEUE, vhost="/", name="q", count=9, bytes=100 * GIB)
    text = shortage_text("n1", disk(100, 900), backlog)
    assert "900 GiB. The largest share of the data file is used by queue 'q'" in text


@pytest.mark.slow
def test_node_measures_other_files_and_doctor_reports_them(tmp_path):
    with Cluster(tmp_path, nodes=1, settings=real_readings("space")) as cluster:
        cluster.wait_ready()
        report = raftmq("doctor", "--url", cluster.url, cwd=tmp_path).stdout
        gauges = {each.resource: each for each in cluster.status(cluster.nodes[0]).signs.resources}
        total, _, free = shutil.disk_usage(tmp_path)
    assert gauges[DISK].foreign == pytest.approx(total - free, abs=GIB)
    assert gauges[DISK].foreign > gauges[STORE].foreign == 0
    assert "Node n1: Other files and reserved blocks take" in report
