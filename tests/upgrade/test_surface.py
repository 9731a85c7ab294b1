"""Tests that the public API of every earlier release is still available."""

import pickle
import pkgutil
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from broker.client import tasks
from broker.client.old_paths import OLD_PATHS
from broker.client.tasks import stats
from kombu_transport.old_paths import MOVED_MODULES
from tests.support.cluster import ROOT, python_environment
from tests.upgrade.compatibility import breaking_changes
from tests.upgrade.earlier import LATEST, RELEASES

HERE = Path(__file__).parent
IMPORT = re.compile(
    r"^[ \t>]*from ((?:raftmq|broker|kombu_transport)[\w.]*) import (\w+(?:, \w+)*)", re.MULTILINE
)
DOTTED_NAME = re.compile(r"""[`"]((?:raftmq|broker|kombu_transport)(?:\.(?!py\b)\w+)+)[`"]""")
WORKER_QUEUES = 'queue!="celery.failed", queue!="celery.unroutable"'
CORRECTIONS = {
    # These alerts fired for queues that must have no consumers.
    r"(alarm RaftMQQueueWaits .*_age_seconds)(?=\))": rf"\1{{{WORKER_QUEUES}}}",
    r'(alarm RaftMQQueueWithoutConsumers .*state="ready")(?=})': rf"\1, {WORKER_QUEUES}",
    r'(queue!="celery.failed")(?=, queue!="celery.unroutable")': r'\1, queue!="celery.lost"',
    # This alert was silent about most limits, and late about the others.
    r"(alarm RaftMQLimitNear .*)\) >= 0\.9": (
        r"\1 or max by (job, limit) (raftmq_limit_usage_ratio)) >= 0.8"
    ),
    # `--lost` selects tasks too. Without either, the command still fails.
    r"(argument raftmq task dismiss 1 ids) many": r"\1 optional many",
}
"""Released lines that gave a wrong result. The corrected line is required instead."""


@pytest.fixture(scope="module")
def today() -> set[str]:
    """List the current API in a subprocess, since the plugin adds its Celery options once."""
    taken = subprocess.run(
        [sys.executable, str(HERE / "surface")],
        env=python_environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert taken.returncode == 0, taken.stderr
    return set(taken.stdout.splitlines())


def listing_of(release: str) -> str:
    """Return the first release's listing and the additions up to `release`."""
    commits = RELEASES[: RELEASES.index(release) + 1]
    return "".join((HERE / f"surface-{commit}.txt").read_text() for commit in commits)


def test_listings_repeat_no_line() -> None:
    lines = listing_of(LATEST).splitlines()
    assert len(lines) == len(set(lines))


@pytest.mark.smoke
@pytest.mark.parametrize("release", RELEASES)
def test_released_api_has_no_breaking_changes(today: set[str], release: str) -> None:
    listing = listing_of(release)
    for wrong, corrected in CORRECTIONS.items():
        listing = re.sub(wrong, corrected, listing)
    released = {line for line in listing.splitlines() if not line.startswith("import")}
    found = breaking_changes(released, today)
    assert not found, "\n".join([f"{len(found)} of {release}:", *found])


def imported(path: str) -> object:
    """Return the result of `from MODULE import NAME`, or the error."""
    try:
        return pkgutil.resolve_name(":".join(path.rsplit(".", 1)))
    except (ImportError, AttributeError) as error:
        return error


def test_undocumented_names_of_public_modules_are_importable() -> None:
    paths = re.findall(r"^importable (\S+)$", listing_of(LATEST), re.MULTILINE)
    assert paths
    # `isinstance` would look up a shared task in the current application, which may be closed.
    assert [path for path in paths if issubclass(type(imported(path)), Exception)] == []


def test_public_names_import_from_their_released_modules() -> None:
    paths = re.findall(r"^import (\S+) is (\S+)$", listing_of(LATEST), re.MULTILINE)
    assert len(paths) > 20
    assert [old for old, public in paths if imported(old) is not imported(public)] == []


@pytest.mark.parametrize(
    "name", ["Figures", "LastFailure", "StepFigures", "TaskFigures", "TaskNumbers"]
)
def test_task_statistics_types_load_from_their_released_module(name: str) -> None:
    """`client.tasks.numbers()` returns these types, so annotations and pickles refer to them."""
    current = getattr(stats, name)
    assert imported(f"broker.client.tasks.numbers.{name}") is current
    assert getattr(vars(tasks)["numbers"], name) is current
    assert pickle.loads(f"cbroker.client.tasks.numbers\n{name}\n.".encode()) is current


def test_aliases_for_old_import_paths_do_not_replace_real_modules() -> None:
    for path in OLD_PATHS:
        source = ROOT.joinpath("broker", "client", *path.split("."))
        exists = source.is_dir() or source.with_suffix(".py").exists()
        assert hasattr(sys.modules[f"broker.client.{path}"], "__file__") == exists, path


def test_surface_covers_modules_named_in_manual(today: set[str]) -> None:
    """The manual promises that every module it mentions is stable."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    guides = [page for page in pages if not {"internals", "reference"} & set(page.parts)]
    named = {name for page in guides for name in DOTTED_NAME.findall(page.read_text())}
    known = {re.split(r"[ (]", line, maxsplit=2)[1] for line in today}
    known |= {name.rpartition(".")[0] for name in known}
    assert "raftmq.django_middleware" in named
    assert named - known <= {"raftmq.audit", "raftmq.cluster"}  # a logger and a file


def test_surface_covers_imports_in_docs_and_examples(today: set[str]) -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*")]
    texts = [page.read_text() for page in pages if page.suffix in (".md", ".py")]
    names = {
        f"{module}.{name}"
        for text in texts
        for module, listed in IMPORT.findall(text)
        for name in listed.split(", ")
    }
    known = {re.split(r"[ (]", line, maxsplit=2)[1] for line in today}
    assert "raftmq.Client" in names
    assert not names - known
    assert [name for name in names if not name.startswith("raftmq.")] == []


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("function f(a)", "function f(a, b=, *, c=)"),
        ("function f(a, *, b=)", "function f(a=, b=)"),
        ("class E(...)", "class E(text)"),
        ("option raftmq node --port integer", "option raftmq node --port text"),
        ("argument raftmq lock show 1 name", "argument raftmq lock show 1 name optional"),
        ("option raftmq a --b text required", "option raftmq a --b text"),
        ("route GET /a", "route GET /a\nroute GET /b"),
        ("command raftmq a", "command raftmq a\ncommand raftmq b\nargument raftmq b 1 name"),
    ],
)
def test_additions_are_compatible(before: str, after: str) -> None:
    assert not breaking_changes({before}, set(after.splitlines()))


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        ("function f(a)", "function g(a)", "gone: function f(a)"),
        ("function f(a)", "function f(a, b)", "b is now required"),
        ("function f(a)", "function f(a, *, b)", "b is now required"),
        ("function f(a, b)", "function f(b, a)", "a is no longer at position 1"),
        ("function f(a, b=)", "function f(a, *, b=)", "b is no longer at position 2"),
        ("function f(a, b=)", "function f(a, b)", "b is no longer optional"),
        ("function f(a, *, b=)", "function f(a)", "b cannot be passed by name"),
        ("function f(a, *, b=)", "function f(a, *, b)", "b is no longer optional"),
        ("function f(a, **more)", "function f(a)", "no **more"),
        ("function f(a)", "function f(a, /)", "a cannot be passed by name"),
        ("async method C.m()", "method C.m()", "gone: async method C.m()"),
        ("value C.A = 1", "value C.A = 2", "now: value C.A = 2"),
        ("option raftmq a --b text", "option raftmq a --b integer", "now: option raftmq a --b int"),
        ("option raftmq a --b text many", "option raftmq a --b text", "changed: option"),
        ("metric raftmq_a gauge", "metric raftmq_a counter", "now: metric raftmq_a counter"),
        ("command raftmq a", "command raftmq a\nargument raftmq a 1 name", "newly required"),
        (
            "command raftmq a",
            "command raftmq a\noption raftmq a --b text required",
            "newly required",
        ),
    ],
)
def test_breaking_changes_are_reported(before: str, after: str, said: str) -> None:
    (fault,) = breaking_changes({before}, set(after.splitlines()))
    assert said in fault


@pytest.mark.parametrize(("old", "new"), MOVED_MODULES.items())
def test_moved_module_is_importable_under_its_released_name(old, new):
    module = import_module(f"kombu_transport.{old}")
    assert module is import_module(f"kombu_transport.{new}")
    parent, _, name = f"kombu_transport.{old}".rpartition(".")
    assert getattr(import_module(parent), name) is module


def test_worker_modules_in_folders_keep_their_released_logger_names():
    merged = ("worker.details", "worker.subscription")  # had no logger
    moved = [old for old in MOVED_MODULES if old.startswith("worker.") and old not in merged]
    modules = {old: import_module(f"kombu_transport.{old}") for old in moved}
    names = {old: each.logger.name for old, each in modules.items() if hasattr(each, "logger")}
    assert len(names) > 15
    assert names == {old: f"kombu_transport.{old}" for old in names}


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("broker.wire.followers", "broker.task_model.followers", "followers_in"),
        ("broker.lock_view", "broker.client", "LockView"),
    ],
)
def test_former_module_supports_a_wildcard_import(old, new, name):
    imported = {}
    exec(f"from {old} import *", imported)
    assert imported[name] is getattr(import_module(new), name)


def test_former_module_is_an_attribute_of_the_package_without_its_own_import():
    program = "import kombu_transport as k; assert k.holds.Hold is k.Hold"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.parametrize(
    ("old", "module"),
    [
        ("broker.actions.tasks.running.REPLY_S", "broker.actions.tasks.worker_inbox"),
        ("broker.actions.tasks.schedule.stored.read_description", "broker.client.schedules"),
        ("broker.client.tasks.erase_messages.own_queues", "broker.client.queues.statuses"),
        ("broker.client.tasks.lookup.started_tasks", "broker.task_model.in_flight"),
        ("broker.wire.followers.followers_in", "broker.task_model.followers"),
        ("kombu_transport.options.parse", "kombu_transport.config.options"),
        (
            "kombu_transport.outbox.sqlalchemy_table.engine_of",
            "kombu_transport.outbox.sqlalchemy_engines",
        ),
    ],
)
def test_moved_name_is_importable_from_its_released_module(old, module):
    assert imported(old) is getattr(import_module(module), old.rpartition(".")[2])
