"""Builds a worker without each target of `FEATURES` in turn, and prints what happens to it.

Each worker is built in a forked process, and never connects. The output is a JSON object with an
entry for each target, and one for "", with nothing removed.
"""

import gc
import json
import logging
import os
import pkgutil
import traceback
from collections import defaultdict
from contextlib import suppress
from importlib import import_module
from types import FunctionType

import celery
import django
from django.conf import settings

from kombu_transport import patching, transport_patches
from kombu_transport.internals import FEATURES
from kombu_transport.worker.degradation import check_features
from tests.kombu_transport.patch_tables import TABLES, patches_in

CLASSES = {
    "app:amqp.": "celery.app.amqp:AMQP.",
    "app:control.mailbox.": "kombu.pidbox:Mailbox.",
    "consumer:pool.": "celery.concurrency.prefork:TaskPool.",
    "consumer:": "celery.worker.consumer:Consumer.",
}
NOT_BY_WORKER = (
    "POOL",
    "COMMAND_LINE",
    "FLOWER",
    "OUTBOX",
    "DJANGO_OUTBOX",
    "SQLALCHEMY",
    "RESULT",
)
TARGETS = sorted({target for each in FEATURES for target in (*each.patches, *each.names)})


FUNCTIONS = defaultdict(list)  #: by module


def renamed(value, name):
    if type(value) is tuple:
        return tuple(renamed(each, name) for each in value)
    return f"{name}_renamed" if type(value) is str and value == name else value


def remove(target):
    """Rename a target, and its uses in the module that defines it."""
    start = next((each for each in CLASSES if target.startswith(each)), "")
    path, _, attribute = (CLASSES.get(start, "") + target.removeprefix(start)).partition("().")
    module, _, dotted = path.partition(":")
    parents, _, name = (f"{dotted}.{attribute}" if attribute else dotted).rpartition(".")
    owner = pkgutil.resolve_name(f"{module}:{parents}")
    if isinstance(owner, dict):
        del owner[name]
        return
    for holder in getattr(owner, "__mro__", [owner]):
        for function in FUNCTIONS[getattr(holder, "__module__", holder.__name__)]:
            code = function.__code__
            names, constants = renamed(code.co_names, name), renamed(code.co_consts, name)
            function.__code__ = code.replace(co_names=names, co_consts=constants)
        if name in vars(holder) and holder is not object:
            setattr(holder, f"{name}_renamed", vars(holder)[name])
            delattr(holder, name)


def is_patched(target, roots):
    with suppress(ImportError, AttributeError, KeyError):
        found = patching._child(*patching._resolve(target, roots)[1:])
        return getattr(found, patching._MARK, False)
    return False


def build_worker(target):
    if target:
        remove(target)
    app = celery.Celery(broker="raftmq://127.0.0.1:1//")
    consumer = app.WorkController(pool="prefork", hostname="w1@test").consumer
    for table in NOT_BY_WORKER:
        patching.install(patches_in(f"{table}_PATCHES"))
    roots = {"app": app, "consumer": consumer}
    return {
        "reported": check_features(consumer),
        "patched": [each for each in TARGETS if is_patched(each, roots)],
        "is_tracking": hasattr(consumer, "raftmq"),
    }


def in_child(target):
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            outcome = build_worker(target)
        except Exception:  # noqa: BLE001
            outcome = {"error": traceback.format_exc()}
        with open(writer, "w") as pipe:
            json.dump(outcome, pipe)
        os._exit(0)
    os.close(writer)
    with open(reader) as pipe:
        outcome = json.load(pipe)
    os.waitpid(pid, 0)
    return outcome


def main():
    logging.disable()
    settings.configure(INSTALLED_APPS=["django_celery_results"])
    django.setup()
    modules = [*TABLES.values(), *(each.module for each in FEATURES if each.module)]
    modules += [
        target.partition(":")[0] for target in TARGETS if not target.startswith(tuple(CLASSES))
    ]
    modules += ["kombu_transport.transport", "kombu_transport.worker.startup"]
    modules += ["celery.concurrency.prefork", "celery.worker.components"]
    # The transport installs these when it is imported, which is before a target is removed.
    pool_patches, transport_patches.POOL_PATCHES = transport_patches.POOL_PATCHES, ()
    for module in (*modules, "kombu_transport.check.application"):
        import_module(module)
    transport_patches.POOL_PATCHES = pool_patches
    assert not patching._installed
    for each in gc.get_objects():
        if type(each) is FunctionType:
            FUNCTIONS[each.__globals__.get("__name__")].append(each)
    gc.freeze()
    # Celery itself cannot read a setting without this operator.
    removable = [each for each in TARGETS if not each.endswith(":Settings.__getitem__")]
    # Removing these overrides would also remove the inherited method, which is another target.
    removable.remove("tenant_schemas_celery.app:CeleryApp.send_task")
    removable.remove("celery.backends.gcs:GCSBackend.on_chord_part_return")
    removable.remove("celery.backends.redis:RedisBackend.on_chord_part_return")
    print(json.dumps({target: in_child(target) for target in ("", *removable)}))


if __name__ == "__main__":
    main()
