"""Installs, grows and restores clusters under systemd. See `make test-systemd`."""

import re
from urllib.parse import urlsplit

import pytest

from tests.systemd.application import Application
from tests.systemd.leaks import RECORD_COMMANDS, assert_no_leaks
from tests.systemd.machines import ADDRESSES, poll, power_on
from tests.systemd.operations import (
    FILE,
    INSTALL,
    backups,
    copy_file,
    create_cluster,
    init,
    install,
    unit_property,
    wait_until_ready,
    wait_until_whole,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600, func_only=True)]


def assert_requires_tls_and_login(client, url, host):
    parts = urlsplit(url)
    program = "import raftmq; raftmq.Client({!r}).declare_queue('orders')"
    login = f"app:{parts.password}@"
    client.run("python -", program.format(f"raftmqs://{login}{host}//?{parts.query}"))
    for rejected, error in (
        (f"raftmqs://{host}//?{parts.query}", "AccessRefused"),
        (f"raftmq://{host}//", "AccessRefused|ConnectFailed"),
    ):
        assert re.search(error, client.attempt("python -", program.format(rejected)).stderr)
    request = f"""import json, ssl, urllib.request
context = ssl.create_default_context(cadata=json.load(open('{FILE}'))['cas'][0]['certificate'])
urllib.request.urlopen('https://{host}:7652/cluster/members', context=context)"""
    assert "HTTP Error 401" in client.attempt("python -", request).stderr


@pytest.mark.parametrize("names", ["a", "abc"])
def test_two_commands_give_secured_cluster_that_survives_reboot(network, names):
    client, *nodes = network.boot("app", *names)
    url = init(client, *nodes)
    assert client.run(f"stat -c %a {FILE}") == "600"
    for node in nodes:
        install(node, "--new", RECORD_COMMANDS)
    wait_until_whole(*nodes)
    assert_requires_tls_and_login(client, url, names[-1])

    application = Application(client, url)
    application.assert_runs(application.send())
    application.assert_recovers_from_killed_worker(nodes[0])
    client.run("systemctl stop worker")
    assert_no_leaks(client)
    for node in nodes:
        poll(lambda node=node: backups(node), "the timer's first backup")
        node.run(f"raftmq backup --verify /var/lib/raftmq-backup/{backups(node)[0].name}")
        assert_no_leaks(node)
        node.run(f"rm {FILE}")

    task = application.send()
    for node in nodes:
        node.shut_down()
    power_on(*nodes)
    wait_until_whole(*nodes)
    application.assert_runs(task)
    for node in nodes:
        assert node.run("systemctl --failed --no-legend") == ""
        assert unit_property(node, "raftmq", "NRestarts") == "0"
        assert unit_property(node, "raftmq-backup.timer", "ActiveState") == "active"
        assert "*-*-* 04:00:00" in unit_property(node, "raftmq-backup.timer", "TimersCalendar")

    for node in nodes:
        node.crash()
    power_on(*nodes)
    wait_until_ready(*nodes)
    assert application.result(application.send()) == "42"


def test_late_founder_and_replaced_machine_join(network):
    client, a, b, c = network.boot("app", "a", "b", "c")
    application = Application(client, init(client, a, b, c))
    assert "wait" in install(a, "--new")
    a.shut_down()  # must not use up the permission to found a cluster
    power_on(a)
    install(b, "--new")
    task = application.send()
    install(c, "--new")
    wait_until_whole(a, b, c)

    [a] = network.boot("a")
    copy_file(client, a)
    install(a)
    assert wait_until_whole(a, b, c)["n1"]["incarnation"] == 1
    b.crash()
    application.assert_runs(task)


def test_single_server_grows_to_three(network):
    client, a, b, c = network.boot("app", "a", "b", "c")
    task = Application(client, create_cluster(client, a)).send()
    url = init(client, b, c, options="--add")
    install(b)
    install(c)
    wait_until_whole(a, b, c)

    [a] = network.boot("a")
    Application(client, url).assert_runs(task)
    copy_file(client, a)
    install(a)  # the only founder must now join the others
    assert wait_until_whole(a, b, c)["n1"]["incarnation"] == 1


@pytest.mark.parametrize("names", ["a", "abc"])
def test_cluster_file_and_backup_restore_lost_cluster(network, names):
    client, *nodes = network.boot("app", *names)
    application = Application(client, create_cluster(client, *nodes))
    # A backup that the timer has already started would lack the task.
    nodes[0].run("systemctl stop raftmq-backup.timer raftmq-backup.service")
    task = application.send()
    nodes[0].run("systemctl start raftmq-backup")
    client.path("last.backup").write_bytes(backups(nodes[0])[-1].read_bytes())

    first, *others = nodes = network.boot(*names)
    copy_file(client, *nodes)
    copy_file(client, *nodes, name="last.backup")
    output = install(first, "--restore last.backup")
    for node in others:
        install(node, re.search(f"{INSTALL} (--restore .*)", output)[1])
    wait_until_whole(*nodes)
    assert "cluster resume" in first.run("raftmq status 2>&1")
    first.run("raftmq cluster resume")
    application.assert_runs(task)
    assert_requires_tls_and_login(client, client.run("raftmq init --show-url"), "a")
    first.run("systemctl start raftmq-backup")
    assert backups(first)
    assert_no_leaks(first)


def test_url_works_with_addresses_and_other_ports(network):
    client, *nodes = network.boot("app", "a", "b", "c")
    url = client.run(f"raftmq init {ADDRESSES['a']}:8000 b:9000 {ADDRESSES['c']}")
    copy_file(client, *nodes)
    for node in nodes:
        install(node, "--new")
    wait_until_whole(*nodes)
    application = Application(client, url)
    task = application.send()
    nodes[0].crash()
    application.assert_runs(task)
    nodes[1].run("systemctl start raftmq-backup")
    assert_no_leaks(client)
