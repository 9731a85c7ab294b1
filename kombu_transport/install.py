"""Lists RaftMQ's patches to Celery, including why each is needed and when it is installed.

Public extension points (signals, bootsteps, entry points and `Task.Request`) are not listed.

Every Celery application loads this module, so it must not import `broker`. Wrappers are referenced
by name and imported only when they are installed.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import cache, reduce
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any, Final, NamedTuple

logger = logging.getLogger(__name__)


class InstallPhase(Enum):
    """The point at which a patch is installed.

    Only the first three phases also affect applications that use other brokers. For those
    applications, the wrappers delegate to Celery's original method.
    """

    FIRST_APP = auto()
    """When the first application is created. The patched call may be the first use of the broker,
    so waiting for the transport would be too late.
    """
    COMMAND_LINE = auto()  #: when the `celery` command starts
    CANCELLATION = auto()
    """When `celery worker` or any RaftMQ worker starts. Tasks that call `self.is_cancelled()` must
    keep working if the application switches brokers.
    """
    TRANSPORT = auto()  #: when a RaftMQ connection is created or a RaftMQ worker starts
    WORKER = auto()  #: when a RaftMQ worker or one of its spawned pool processes starts
    CONSUMER = auto()  #: each time a RaftMQ worker connects
    OUTBOX = auto()  #: when the application first enters an outbox block
    DJANGO_OUTBOX = auto()  #: when Django loads the outbox app


class Patch(NamedTuple):
    moment: InstallPhase
    target: str
    """The attribute to replace, written as `module:attribute`. For an object that belongs to one
    worker, the form is `app:attribute` or `consumer:attribute`.
    """
    wrapper: str
    """Name of the function in this package that builds the replacement. It is called with the
    original attribute and its root object (the module, `app` or `consumer`).
    """
    reason: str
    #: Celery versions that have the target; unless this is "all", the target may be missing
    versions: str = "all"
    only_if_imported: bool = False


_QUORUM_QUEUE_USERS: Final = (
    "celery.utils.quorum_queues",
    "celery.app.base",
    "celery.worker.consumer.delayed_delivery",
    "celery.worker.consumer.tasks",
)

PATCHES: Final = (
    Patch(
        InstallPhase.FIRST_APP,
        "celery.canvas:group._apply_tasks",
        "publishing.celery_wrappers:publishing_in_batch",
        "Publish a group as one batch instead of waiting for a commit per task.",
    ),
    Patch(
        InstallPhase.FIRST_APP,
        "celery.app.amqp:AMQP.as_task_v2",
        "publishing.celery_wrappers:redacting_arguments",
        "Secret arguments must not appear in queue listings, events or the runs that nodes record.",
    ),
    Patch(
        InstallPhase.FIRST_APP,
        "celery.app.base:Celery.send_task",
        "publishing.sending:sending_once",
        "Kombu's retries have no overall deadline, and can queue a task twice.",
    ),
    Patch(
        InstallPhase.COMMAND_LINE,
        "celery.app.utils:maybe_sanitize_url",
        "app.masked_urls:masking_all_nodes",
        "`celery report` cannot parse a URL with several nodes.",
        versions="before 5.7",
    ),
    Patch(
        InstallPhase.CANCELLATION,
        "celery.worker.control:Panel.data.revoke",
        "worker.cancellation:noting_revocations",
        "A running task must be able to detect that it was revoked.",
    ),
    *(
        Patch(
            InstallPhase.TRANSPORT,
            f"{module}:detect_quorum_queues",
            "publishing.quorum_queues:without_quorum_queues",
            "Celery would delay an ETA task twice if it were sent to a quorum queue.",
            versions="those with this function",
            only_if_imported=module != _QUORUM_QUEUE_USERS[0],
        )
        for module in _QUORUM_QUEUE_USERS
    ),
    Patch(
        InstallPhase.TRANSPORT,
        "celery.app.task:Task.signature_from_request",
        "publishing.celery_wrappers:preserving_retry_headers",
        "A retry would reveal arguments that `argsrepr` hides, and could not repair its chord.",
    ),
    Patch(
        InstallPhase.TRANSPORT,
        "kombu.messaging:Producer.maybe_declare",
        "transport_patches:checking_cache_first",
        "Kombu copies the queue for every task, even if the queue is already declared.",
    ),
    Patch(
        InstallPhase.TRANSPORT,
        "celery.result:AsyncResult._get_task_meta",
        "results.removed_tasks:polling_with_parents",
        "A chain whose first task was removed would be pending until its queue has a worker.",
    ),
    Patch(
        InstallPhase.TRANSPORT,
        "flower.utils.broker:Broker.__new__",
        "contrib.flower:choosing_raftmq",
        "Flower has a fixed list of URL schemes.",
        versions="Flower 2",
        only_if_imported=True,
    ),
    Patch(
        InstallPhase.WORKER,
        "celery.app.task:Task.on_replace",
        "worker.follow_ups:replacing_reliably",
        "A task must not fail because the broker temporarily cannot accept its next message.",
    ),
    Patch(
        InstallPhase.WORKER,
        "celery.app.task:Task.retry",
        "worker.follow_ups:retrying_reliably",
        "A retry must survive a temporary broker outage, and a late RETRY state must not overwrite "
        "its outcome.",
    ),
    Patch(
        InstallPhase.WORKER,
        "app:amqp._retry_publish",
        "worker.follow_ups:retrying_until_sent",
        "Callbacks and the next task of a chain must survive a temporary broker outage.",
        versions="since 5.7",
    ),
    Patch(
        InstallPhase.WORKER,
        "celery.backends.base:Backend._call_task_errbacks",
        "worker.follow_ups:calling_errbacks_once",
        "Celery can call errbacks twice. Before 5.7, an errback that raises also prevents the "
        "others from running.",
    ),
    Patch(
        InstallPhase.WORKER,
        "celery.backends.base:Backend.mark_as_failure",
        "worker.late_runs:failing_unless_claimed",
        "When a chain fails, later groups, chords and tasks that follow an ignored result would "
        "stay pending. A run that is interrupted while it sends its successors must not fail.",
    ),
    Patch(
        InstallPhase.WORKER,
        "celery.backends.base:Backend.chord_error_from_stack",
        "worker.workflows:failing_whole_body",
        "Record a failed chord's body, and fail the tasks that follow or enclose the chord.",
    ),
    Patch(
        InstallPhase.WORKER,
        "celery.backends.base:Backend.store_result",
        "worker.extended_results:omitting_unserializable_arguments",
        "With `result_extended`, pickled arguments can keep any JSON state from being stored.",
    ),
    Patch(
        InstallPhase.WORKER,
        "celery.worker.consumer.mingle:Mingle.send_hello",
        "worker.startup:reconnecting_after_outage",
        "A worker would exit if an outage began just after it had connected.",
    ),
    *(
        Patch(
            InstallPhase.WORKER,
            f"celery.concurrency.asynpool:AsynPool._on_{kind}_timeout",
            "worker.time_limits:postponing_in_outage",
            "A task that has finished, but cannot reach the broker, would exceed its time limit.",
            versions="those with this method",
            only_if_imported=True,
        )
        for kind in ("soft", "hard")
    ),
    Patch(
        InstallPhase.CONSUMER,
        "consumer:ensure_connected",
        "reconnection:marking_connections",
        "An error on any of a worker's connections makes Celery abandon the tasks in flight.",
    ),
    Patch(
        InstallPhase.CONSUMER,
        "app:amqp.Consumer",
        "worker.consumer:with_task_consumer",
        "Celery must not run a lost or removed task that is delivered only to be finalized.",
    ),
    Patch(
        InstallPhase.CONSUMER,
        "consumer:update_strategies",
        "worker.consumer:preparing_tasks",
        "Tasks that are registered after startup also need RaftMQ's request class.",
    ),
    Patch(
        InstallPhase.CONSUMER,
        "consumer:pool.apply_async",
        "worker.request:observing_runs",
        "Thread and green pools report a killed task as a success, and do not report some errors.",
    ),
    Patch(
        InstallPhase.CONSUMER,
        "consumer:pool.flush",
        "runtime.shutdown:keeping_sent_jobs",
        "A warm shutdown can run a task without acknowledging it, and then takes 30 s longer.",
    ),
    *(
        Patch(
            InstallPhase.CONSUMER,
            f"consumer:{method}",
            "worker.consumer:finalizing_first",
            "Celery discards an unknown or invalid task without failing its chain or chord.",
        )
        for method in ("on_unknown_task", "on_invalid_task", "on_decode_error")
    ),
    Patch(
        InstallPhase.OUTBOX,
        "celery.app.base:Celery.producer_or_acquire",
        "outbox.capture:capturing_in_outbox",
        "A message in an outbox block must be stored before any connection is used.",
    ),
    Patch(
        InstallPhase.OUTBOX,
        "celery.canvas:_chord.run",
        "outbox.capture:rejecting_chords",
        "A chord writes to the result backend, which cannot be rolled back.",
    ),
    Patch(
        InstallPhase.OUTBOX,
        "kombu.messaging:Producer.publish",
        "outbox.capture:rejecting_direct_tasks",
        "If Celery used another producer, the task of a rolled-back transaction would run.",
    ),
    *(
        Patch(
            InstallPhase.DJANGO_OUTBOX,
            f"celery.contrib.django.task:DjangoTask.{method}_on_commit",
            f"outbox.apps:{wrapper}",
            "Celery publishes after the commit, so a crash or an outage would lose the task.",
        )
        for method, wrapper in (
            ("apply_async", "applying_through_outbox"),
            ("delay", "delaying_through_outbox"),
        )
    ),
)

PRIVATE_NAMES: Final = (
    "celery.worker.request:Request._already_cancelled",
    "celery.worker.request:Request._already_revoked",
    "celery.worker.request:Request._announce_revoked",
    "celery.worker.request:Request._context",
    "celery.worker.request:Request._payload",
    "celery._state:_task_stack",
    "kombu.messaging:Consumer._receive_callback",
)
"""Private names that RaftMQ's worker classes override or read, in addition to patch targets."""

_MARK: Final = "patched_by_raftmq"
_LOADED_BY_FIRST_APP: Final = "celery.fixups.django"

_installed: set[str] = set()
"""Module-level targets that are already patched. Per-worker objects are tagged with `_MARK`."""


def install(moment: InstallPhase, **roots: Any) -> None:
    """Install the patches of the given phase that are not installed yet.

    `roots` supplies the `app` and `consumer` objects for patches that target them.
    """
    for patch in PATCHES:
        if patch.moment is not moment or patch.target in _installed:
            continue
        if patch.only_if_imported and patch.target.partition(":")[0] not in sys.modules:
            continue
        try:
            root, owner, name = _resolve(patch.target, roots)
            original = _child(owner, name)
        except (ImportError, AttributeError, KeyError):  # no Celery, or a different version
            continue
        if not getattr(original, _MARK, False):
            module, _, function = patch.wrapper.partition(":")
            wrapper = getattr(import_module(f"kombu_transport.{module}"), function)
            replacement = wrapper(original, root)
            setattr(replacement, _MARK, True)
            if isinstance(owner, dict):
                owner[name] = replacement
            else:
                setattr(owner, name, replacement)
        if isinstance(root, ModuleType):
            _installed.add(patch.target)


def missing_patches(moment: InstallPhase) -> list[str]:
    """Return the module-level targets of a phase that `install` has not patched."""
    return [x.target for x in PATCHES if x.moment is moment and x.target not in _installed]


def missing_names(**roots: Any) -> list[str]:
    """Return the names that a RaftMQ worker needs but the installed Celery lacks."""
    optional = (InstallPhase.OUTBOX, InstallPhase.DJANGO_OUTBOX)
    needed = (each for each in PATCHES if each.moment not in optional)
    targets = [each.target for each in needed if each.versions == "all"]
    missing = []
    for target in (*targets, *PRIVATE_NAMES):
        try:
            _child(*_resolve(target, roots)[1:])
        except (ImportError, AttributeError, KeyError):
            missing.append(target)
    return missing


def _resolve(target: str, roots: dict[str, Any]) -> tuple[Any, Any, str]:
    """Return a target's root object, the object that owns the attribute, and the attribute name."""
    root_name, _, path = target.partition(":")
    root = roots[root_name] if root_name in roots else import_module(root_name)
    *parents, name = path.split(".")
    return root, reduce(_child, parents, root), name


def _child(owner: Any, name: str) -> Any:
    return owner[name] if isinstance(owner, dict) else getattr(owner, name)


# --- first application --------------------------------------------------------------------


@cache
def install_for_apps() -> None:
    """Install the `FIRST_APP` patches, and hook into workers that this process starts later."""
    try:
        from celery import signals
    except ImportError:  # Celery is not installed
        return
    install(InstallPhase.FIRST_APP)
    signals.import_modules.connect(_on_import_modules, weak=False)
    signals.worker_init.connect(_on_worker_init, weak=False)
    signals.worker_process_init.connect(_on_pool_process_init, weak=False)
    signals.beat_init.connect(_on_beat_init, weak=False)


def _on_import_modules(**_: Any) -> None:
    """Register the Celery task that runs `django.tasks` tasks, if the project uses that backend."""
    if "django.conf" not in sys.modules or "DJANGO_SETTINGS_MODULE" not in os.environ:
        return
    from django.conf import settings

    module = "kombu_transport.django_tasks"
    # `TASKS` was not reserved before Django 6.0, so a project may use it for something else.
    setting = getattr(settings, "TASKS", None)
    backends = setting.values() if isinstance(setting, Mapping) else ()
    paths = [str(each.get("BACKEND")) for each in backends if isinstance(each, Mapping)]
    if any(path.startswith(module) for path in paths):
        import_module(module)


def _on_worker_init(sender: Any, **_: Any) -> None:
    import_module("kombu_transport.worker.startup").add_bootsteps(sender)


def _on_beat_init(**_: Any) -> None:
    import_module("kombu_transport.publishing.sending").IS_BEAT.set(True)


def _on_pool_process_init(**_: Any) -> None:
    import_module("kombu_transport.worker.startup").prepare_pool_process()


def install_with_first_app() -> None:
    """Call `install_for_apps` when the first application is created, or now if one exists.

    Kombu loads the entry point while Celery is still being imported, which is too early. An import
    hook therefore waits for a module that Celery loads when it creates its first application.
    """
    if _LOADED_BY_FIRST_APP in sys.modules:
        install_for_apps()
    elif not any(isinstance(finder, _FirstAppFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _FirstAppFinder())


class _FirstAppFinder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == _LOADED_BY_FIRST_APP else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None  # frozen application: the transport calls `install_for_apps` instead
        spec.loader = _InstallingLoader(name, spec.loader.path)
        return spec


class _InstallingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        try:
            install_for_apps()
        except Exception:  # must not break an application that uses another broker
            logger.exception("cannot install RaftMQ's Celery extensions")
