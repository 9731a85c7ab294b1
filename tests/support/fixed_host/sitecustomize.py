"""Makes a node see the same healthy machine on every host. `tests/support/host.py` enables it.

Python loads this module at startup, so it also reaches the nodes that the product starts itself,
and those of earlier releases. It patches a module only once the process imports it. The environment
is read at each call, because a fork server imports the modules before it has a node's settings.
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


def _is_fixed(reading):
    return reading not in os.environ.get("TEST_REAL_READINGS", "").split()


def _fixed_statvfs(path):
    real = _statvfs(path)
    is_of_host = str(os.stat(path).st_dev) in os.environ.get("TEST_HOST_DEVICES", "").split()
    if not (is_of_host and _is_fixed("space")):
        return real
    blocks = (size // BLOCK_BYTES for size in (DISK_BYTES, FREE_BYTES, FREE_BYTES))
    return os.statvfs_result((BLOCK_BYTES, BLOCK_BYTES, *blocks, *real[5:]))


def _fix_limits(module):
    memory_limit, throttling_files = module.memory_limit, module.throttling_files
    module.memory_limit = lambda: MEMORY_BYTES if _is_fixed("memory") else memory_limit()
    module.throttling_files = lambda: [] if _is_fixed("cpu") else throttling_files()


def _cap_reported_latency(module):
    """Change only the report, because a node needs the real latency to cope with a busy disk."""
    signs = module.Signs

    def capped(**values):
        if _is_fixed("latency"):
            for name in values.keys() & {"commit_ms", "write_ms"}:
                values[name] = min(values[name], WRITE_MS_MAX)
        return signs(**values)

    module.Signs = capped


def _ignore_faster_peers(module):
    """Keep a node from handing over its shards because the host has delayed its writes."""
    update_slow = getattr(module.DiskSpeed, "update_slow", None)  # since 0.2.0
    module.DiskSpeed.update_slow = lambda self, now_ms, others_us: update_slow(
        self, now_ms, [] if _is_fixed("latency") else others_us
    )


def _fix_first_election(module):
    """Give a new shard's preferred leader one of the short timeouts that it could have drawn.

    With a long one, it loses to a node that the host has started earlier, and the shard moves back
    during the test. Shard 0 is first, so that the others start with its feature level and limits.
    """
    open_shards = module.open_shards

    def opened(config, *arguments, **options):
        shards = open_shards(config, *arguments, **options)
        preferred = module.preferred_leaders(config)
        for number, shard in shards.items():
            if preferred[number] == config.node_id and not shard.raft.term:
                delay = round(config.election_ticks / 3) if number else 0
                shard.raft.set_election_timeout(config.election_ticks + delay)
        return shards

    module.open_shards = opened


PATCHES = {
    "broker.server.resources": _fix_limits,
    "broker.server.history": _cap_reported_latency,
    "broker.cluster.disk_speed": _ignore_faster_peers,
    "broker.shard.opening": _fix_first_election,
}


class _PatchingFinder:
    @staticmethod
    def find_spec(name, path, target=None):
        if name == "broker.server.node":
            os.statvfs = _fixed_statvfs
        if name not in PATCHES or (spec := PathFinder.find_spec(name, path, target)) is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            PATCHES[name](module)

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
