"""Makes a node see the same healthy machine on every host. `tests/support/host.py` enables it.

Python loads this module at startup, so it also reaches the nodes that the product starts itself,
and those of earlier releases. It changes nothing until the process creates a `Node`, because
simulated clusters use the same modules.
"""

import os
import sys
from importlib.machinery import PathFinder

BLOCK_BYTES = 4096
DISK_BYTES = 256 << 30
FREE_BYTES = 128 << 30
MEMORY_BYTES = 16 << 30
WRITE_MS_MAX = 10.0
"""The highest write latency that a node reports, which is too low for a warning."""

_statvfs = os.statvfs


def _fixed_statvfs(path):
    real = _statvfs(path)
    if str(os.stat(path).st_dev) not in os.environ["TEST_HOST_DEVICES"].split():
        return real
    blocks = (size // BLOCK_BYTES for size in (DISK_BYTES, FREE_BYTES, FREE_BYTES))
    return os.statvfs_result((BLOCK_BYTES, BLOCK_BYTES, *blocks, *real[5:]))


def _fix_space(module):
    module.statvfs = _fixed_statvfs


def _fix_memory(module):
    module.memory_limit = lambda: MEMORY_BYTES


def _hide_throttling(module):
    module.throttling_files = list


def _cap_reported_latency(module):
    """Change only the report, because a node needs the real latency to cope with a busy disk."""
    signs = module.Signs

    def capped(**values):
        for name in values.keys() & {"commit_ms", "write_ms"}:
            values[name] = min(values[name], WRITE_MS_MAX)
        return signs(**values)

    module.Signs = capped


def _ignore_faster_peers(module):
    """Keep a node from handing over its shards because the host has delayed its writes."""
    update_slow = getattr(module.DiskSpeed, "update_slow", None)  # since 0.2.0
    module.DiskSpeed.update_slow = lambda self, now_ms, _: update_slow(self, now_ms, [])


def _fix_first_election(module):
    """Give a new shard's preferred leader one of the short timeouts that it could have drawn.

    With a long one, it loses to a node that the host has started earlier, and the shard moves back
    during the test. Shard 0 is first, so that the others start with its feature level and limits.
    """
    open_shards = module.open_shards

    def opened(config, *arguments, **options):
        shards = open_shards(config, *arguments, **options)
        preferred = sys.modules[open_shards.__module__].preferred_leaders(config)
        for number, shard in shards.items():
            if preferred[number] == config.node_id and not shard.raft.term:
                delay = round(config.election_ticks / 3) if number else 0
                shard.raft.set_election_timeout(config.election_ticks + delay)
        return shards

    module.open_shards = opened


PATCHES = [
    ("space", "os", _fix_space),
    ("memory", "broker.server.resources", _fix_memory),
    ("cpu", "broker.server.resources", _hide_throttling),
    ("latency", "broker.server.health_indicators", _cap_reported_latency),
    ("latency", "broker.core.cluster.disk_speed", _ignore_faster_peers),
    (None, "broker.server.engine", _fix_first_election),
    # The names up to 0.4.0.
    ("latency", "broker.server.history", _cap_reported_latency),
    ("latency", "broker.cluster.disk_speed", _ignore_faster_peers),
]


def _patch_on_first_use(node_class):
    initialize = node_class.__init__

    def patch_and_initialize(*arguments, **options):
        real = os.environ.get("TEST_REAL_READINGS", "").split()
        runner = os.environ.get("TEST_RUNNER_PID")
        while PATCHES and runner not in (None, str(os.getpid())):
            reading, name, patch = PATCHES.pop()
            if reading not in real and name in sys.modules:  # earlier releases lack some
                patch(sys.modules[name])
        initialize(*arguments, **options)

    node_class.__init__ = patch_and_initialize


class _PatchingFinder:
    @staticmethod
    def find_spec(name, path, target=None):
        if name != "broker.server.node" or not (spec := PathFinder.find_spec(name, path, target)):
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            _patch_on_first_use(module.Node)

        spec.loader.exec_module = execute_and_patch
        return spec


def _import_shadowed_module():
    """Load the `sitecustomize` of the system or of a simulated platform, if there is one."""
    sys.path.remove(os.path.dirname(__file__))
    if PathFinder.find_spec(__name__):
        del sys.modules[__name__]
        __import__(__name__)


sys.meta_path.insert(0, _PatchingFinder)
_import_shadowed_module()
