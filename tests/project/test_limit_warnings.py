"""Tests that every limit either has a warning or is classified here as needing none.

A limit on something that accumulates needs a row in `broker/health/limits.py`.
"""

import ast
import re
from dataclasses import fields
from pathlib import Path

from broker.config import Config
from broker.core.shard.limits import Limits
from broker.health.limits import OTHER_LIMITS, QUEUE_LIMITS

ROOT = Path(__file__).parents[2]
WARNED = QUEUE_LIMITS | OTHER_LIMITS

FIXED = {
    "HOLDS_MAX": ["http_locks"],
    "MUTES_MAX": ["mutes"],
    "MUTES_PER_VHOST_MAX": ["mutes_per_vhost"],
    "PAUSES_MAX": ["paused_tasks"],
    "PAUSES_PER_VHOST_MAX": ["paused_tasks_per_vhost"],
    "PENDING_MAX": ["erasures_per_shard"],
    "UNSETTLED_BYTES_MAX": ["http_message_bytes"],
    "UNSETTLED_MAX": ["http_messages"],
    "USERS_MAX": ["users"],
    "Fairness keys per queue": ["keys_per_queue"],
    "Mutes of warnings": ["mutes", "mutes_per_vhost"],
    "Paused task names": ["paused_tasks", "paused_tasks_per_vhost"],
    "Tasks that workers cannot run": ["wait_lists_per_queue"],
    "Unfinished erasures per shard": ["erasures_per_shard"],
    "Unroutable tasks per virtual host": ["max-length", "max-length-bytes"],
    "Waiting calls of unique tasks": ["calls_per_unique_id", "joined_calls_per_queue"],
}
"""The warnings of the constants in the source, and of the fixed limits in the manual."""

PER_REQUEST = {
    *("body_bytes_max", "header_bytes_max", "name_bytes_max", "key_bytes_max", "frame_bytes_max"),
    *("lock_name_bytes_max", "lock_note_bytes_max", "window_max"),
    *("grace_ms_max", "hello_ms_max", "lease_ttl_ms_max", "lock_delay_ms_max"),
    *("cache_lease_ms_max", "parts_per_chord_max"),
    *("ENTRY_NAME_BYTES_MAX", "KEY_MAX", "PRIORITY_MAX", "SEQ_MAX"),
    "Checkpoint of a resumable task",
    "Command input",
    "Fairness key",
    "Lookup of a hidden lock name",
    "Message IDs per HTTP request",
    "Stored schedule entry",
    "String parameter of an administrative action",
    "Task IDs that an incomplete erasure reports",
    "Task list",
    "Task stack",
    "Unique task ID",
    "Workflows that a process watches",
    "`unknown_task_wait`",
}
BACKPRESSURE = {
    *("unconfirmed_bytes_max", "session_bytes_max", "questions_max", "questions_bytes_max"),
    *("unread_bytes_max", "proposed_bytes_max", "REQUESTED_RUNS_MAX", "LISTINGS_MAX"),
    "Clients' listings of all queues in progress, per node",
    "Dead letters in transit per shard",
    "Waiting manual runs per schedule entry",
    "Webhook messages",
}
"""Buffers that one burst fills and that drain by themselves."""
FULL_BY_DESIGN = {
    *("cached_per_session_max", "cached_max", "cache_bytes_max", "mapped_bytes_max"),
    *("entry_bytes_max", "entry_commands_max", "replay_commands_max", "log_bytes_max"),
    *("sweep_entries_max", "grace_pause_ms_max", "move_client_uses_max"),
    *("history_index_bytes_max", "EVICTED_MAX", "KEPT_MAX"),
    "cache_rights_per_session_max",  # the client returns its least recently used keys
    "Applications whose scheduler is monitored, per virtual host",
    "Earlier data directories remembered per node",
    "Fork detection through a snapshot",
    "Queue history",
    "Step IDs per shard",
}
"""Caches, retention periods and step sizes. Nothing is rejected at the limit."""
OWN_CHECK = {
    *("store_bytes_max", "memory_bytes_max"),
    "Automatic rebuilds of a damaged, outdated or full node",
    "Canceled workflows per virtual host",  # only clients know its size, and they log a warning
    "Hung runs per worker",
    "Replaced threads of async tasks that are still stuck",  # further ones are reported as hung
}


def settings() -> set[str]:
    names = (*Limits.__struct_fields__, *(each.name for each in fields(Config)))
    return {name for name in names if name.endswith("_max")}


def fixed_limits_in_manual() -> set[str]:
    rows = re.findall(r"^\| (.+?) \|.*\| Fixed \|$", read("docs/reference/limits.md"), re.MULTILINE)
    return {re.sub(r"\[(.+?)\]\(.+?\)", r"\1", row) for row in rows}


def constants_that_reject() -> set[str]:
    """Return the constants in the functions of a node that report an exhausted resource."""
    found = set()
    for path in (ROOT / "broker").rglob("*.py"):
        source = path.read_text()
        for node in ast.walk(ast.parse(source)) if "RESOURCE_EXHAUSTED" in source else ():
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                text = ast.unparse(node)
                if "RESOURCE_EXHAUSTED" in text:
                    found.update(re.findall(r"\b[A-Z_]+_MAX\b", text))
    return found


def read(path: str) -> str:
    return (ROOT / path).read_text()


def test_every_limit_is_classified() -> None:
    limits = settings() | fixed_limits_in_manual() | constants_that_reject()
    exempt = PER_REQUEST | BACKPRESSURE | FULL_BY_DESIGN | OWN_CHECK
    assert limits - WARNED.keys() - FIXED.keys() == exempt
    assert {name for names in FIXED.values() for name in names} <= WARNED.keys()


def test_every_limit_with_a_warning_is_measured() -> None:
    files = ("services/queues/limit_usage", "services/results/watchers", "core/metadata/topology")
    files += ("server/limit_usage", "http/held_locks", "http/taken_messages")
    source = "".join(read(f"broker/{name}.py") for name in files)
    unmeasured = {name for name in WARNED if f'"{name.removesuffix("_per_vhost")}"' not in source}
    assert unmeasured == {"queues_max", "sessions_max"}  # every status has these counts


def test_warning_suggests_raising_only_adjustable_limits() -> None:
    adjustable = {name for name, limited in WARNED.items() if not limited.is_fixed}
    assert adjustable == (WARNED.keys() & settings()) | {"max-length", "max-length-bytes"}
