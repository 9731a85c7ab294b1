"""Tests that the transport registers itself with Kombu automatically."""

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from importlib.metadata import entry_points
from pathlib import Path

import celery
import pytest

from kombu_transport.register import SCHEME, TRANSPORT, register, serializer
from tests.broker.client.loopback import Loopback
from tests.support.cluster import ROOT


def run(program: str) -> str:
    """Run `program` in a new interpreter and return its output."""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True
    )
    return done.stdout.strip()


@pytest.mark.slow
def test_importing_package_registers_transport() -> None:
    program = (
        "import kombu_transport, kombu; "
        "print(kombu.Connection('raftmq://h').get_transport_cls().__module__)"
    )
    assert run(program) == "kombu_transport.transport"


@pytest.mark.slow
def test_celery_finds_transport_without_import() -> None:
    if not [one for one in entry_points(group="kombu.serializers") if one.name == SCHEME]:
        pytest.skip("the package is not installed, only on the path")
    program = (
        "import celery; app = celery.Celery(broker='raftmq://h:1,i:2//'); "
        "print(app.connection().transport.driver_name, app.connection().as_uri())"
    )
    assert run(program) == "raftmq raftmq://h:1//;raftmq://i:2//"


@pytest.mark.slow
def test_registered_transport_works_if_all_imports_are_lazy(single, monkeypatch) -> None:
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    program = (
        "import celery, raftmq; raftmq.register(); "
        f"app = celery.Celery(broker={single.url!r}); "
        "app.send_task('task', queue='lazy'); "
        "print(app.connection().channel().queue_declare('lazy', passive=True).message_count)"
    )
    assert run(program) == "1"


@pytest.fixture
def packed(tmp_path: Path) -> Callable[..., str]:
    """A function that runs Python like a frozen application: all packages, no entry points."""
    modules = tmp_path / "modules"
    modules.mkdir()
    for folder in (Path(sysconfig.get_path("purelib")), ROOT):
        for each in folder.iterdir():
            if each.suffix not in (".dist-info", ".egg-info", ".pth") and each.name[0] != ".":
                (modules / each.name).symlink_to(each)
    (tmp_path / "packed_app.py").write_text(
        "import celery, raftmq\nraftmq.register()\n"
        "app = celery.Celery(backend='raftmq://h:1,i:2//')\n"
    )

    def run(*arguments: str) -> str:
        path = f"{modules}:{tmp_path}"
        done = subprocess.run(
            [sys.executable, "-S", *arguments],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": path},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return done.stdout.strip() or done.stderr

    return run


@pytest.mark.slow
def test_backend_and_scheduler_work_without_entry_points(packed: Callable[..., str]) -> None:
    program = """
from packed_app import app
print(app.backend.as_uri())
from celery.beat import Service
scheduler = Service(app, scheduler_cls="raftmq:RaftMQScheduler").get_scheduler
print(scheduler(lazy=True).info.split()[0])
from importlib.metadata import entry_points
print(len(entry_points(name="raftmq")))
"""
    assert packed("-c", program).split() == ["raftmq://h:1//;raftmq://i:2//", ".", "0"]


@pytest.mark.slow
def test_cli_extensions_work_without_entry_points(packed: Callable[..., str]) -> None:
    """`celery -A` imports the application after resolving commands, but before options."""
    worker = packed("-m", "celery", "-A", "packed_app", "worker", "--help")
    assert "--raftmq-ready-file" in worker
    program = "import celery.bin.celery, packed_app; packed_app.app.start(['raftmq', '--help'])"
    assert "Run a RaftMQ command" in packed("-c", program)
    frozen = "import sys; sys.frozen, sys.executable = True, '/bin/false'; " + program
    frozen = frozen.replace("['raftmq', ", "['-b', 'raftmq://127.0.0.1:1', 'raftmq', 'queue', ")
    assert "Usage: raftmq queue" in packed("-c", frozen)


@pytest.mark.slow
def test_atexit_handler_can_publish() -> None:
    """The handler predates the session, and Python can't open a new session at exit."""
    with Loopback() as node:
        program = f"""
import atexit, kombu_transport
atexit.register(lambda: (client.publish(b"bye", routing_key="q"), print("published")))
from broker.client import Client
client = Client({node.url!r}).open()
"""
        assert run(program) == "published"
        assert (node.sessions, node.goodbyes, node.published) == (1, 1, [b"bye"])


def test_entry_point_registers_no_encoder() -> None:
    from kombu.serialization import register as register_serializer
    from kombu.serialization import registry, unregister

    register_serializer("raftmq-test", *serializer)
    try:
        assert "raftmq-test" not in registry._encoders
    finally:
        unregister("raftmq-test")


@pytest.mark.slow
def test_importing_plugin_does_not_load_client() -> None:
    """Celery imports the plugin for every command, regardless of the broker."""
    program = (
        "import sys, raftmq.celery_plugin; "
        "print([name for name in ('broker.client', 'zmq') if name in sys.modules])"
    )
    assert run(program) == "[]"


def test_registration_failure_is_logged_not_raised(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    import kombu.transport

    monkeypatch.delattr(kombu.transport, "TRANSPORT_ALIASES")
    register()
    assert "cannot register" in caplog.text


def test_existing_transport_alias_is_preserved(monkeypatch: pytest.MonkeyPatch) -> None:
    import kombu.transport

    monkeypatch.setitem(kombu.transport.TRANSPORT_ALIASES, SCHEME, "other:Transport")
    register()
    assert kombu.transport.TRANSPORT_ALIASES[SCHEME] == "other:Transport" != TRANSPORT


FIRST_SETTING = """
import copy, sys
{registration}
from celery import Celery
app = Celery(broker="raftmq://127.0.0.1:1//?safe_defaults=1", fixups={fixups})
print({setting}, ".zip" in sys.modules["celery"].__file__)
"""


DELEGATING_FINDER = """
class Finder:
    def find_spec(self, *args):
        specs = (each.find_spec(*args) for each in sys.meta_path if each is not self)
        return next(filter(None, specs), None)
sys.meta_path.insert(0, Finder())
"""
EARLY_FIXUP = "import celery.fixups.django"


@pytest.mark.slow
@pytest.mark.parametrize("is_zipped", [False, True])
def test_safe_option_applies_however_celery_is_loaded(tmp_path, is_zipped):
    home = Path(celery.__file__).parent
    archive = is_zipped and shutil.make_archive(tmp_path / "bundle", "zip", home.parent, "celery")
    bundle = f"sys.path.insert(0, {archive!r})\n" if archive else ""
    for registration, fixups, setting in (
        ("", None, "app.conf.task_acks_late"),
        (DELEGATING_FINDER, None, "app.conf.task_acks_late"),
        (EARLY_FIXUP, None, "app.task(copy.copy).acks_late"),
        (f"{EARLY_FIXUP}, raftmq; raftmq.register()", None, "app.conf.task_acks_late"),
        ("", [], "app.task(copy.copy).acks_late"),
        ("import raftmq; raftmq.register()", [], "app.conf.task_acks_late"),
    ):
        values = {"registration": bundle + registration, "fixups": fixups, "setting": setting}
        assert run(FIRST_SETTING.format(**values)) == f"True {is_zipped}", values
