"""Records the administrative actions of this node's clients and their outcomes.

An administrative operation is recorded with its outcome when the response is sent, or as "not
answered" if the client disconnects first. HTTP requests are recorded by `broker.http.auditing`.
Rejected logins and operations are also recorded, up to 20 per second.

Routine application traffic (declaring, publishing, consuming, locking and caching) is not recorded.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.sessions.logins import ClientAuth
from broker.core.sessions.purge_records import CombinedSteps, PurgeRecords
from broker.core.sessions.sessions import LocalSession, LocalSessions
from broker.text.redaction import MASK
from broker.wire.access import (
    CANCEL_WORKFLOW,
    REVOKE_TASKS,
    AuditRecord,
    AuditRing,
    PasswordHash,
    Role,
)
from broker.wire.base import displayable_table
from broker.wire.cancellations import TAIL_KEY, decode_tail
from broker.wire.keys import PurgeStep
from broker.wire.running_tasks import AUDIT_NAMES, CHANGES, INBOX_KEY, decode_request
from broker.wire.task_ends import DESCRIPTION_KEY, RESULT_KEY

AUDITED_KEYS: Final = (INBOX_KEY, TAIL_KEY)

ADMIN_ACTIONS: Final[Mapping[type, str]] = {
    p.SetUser: "set user",
    p.DeleteUser: "delete user",
    p.SetSecurity: "set security",
    p.SetWebhook: "set webhook",
    p.ProbeWebhook: "test webhook",
    p.RemoveWebhook: "remove webhook",
    p.MuteWarning: "mute warning",
    p.UnmuteWarning: "unmute warning",
    p.EndSession: "end session",
    p.SetPolicy: "set policy",
    p.DeletePolicy: "delete policy",
    p.PauseQueue: "pause queue",
    p.PauseTask: "pause task",
    p.ResumeDelivery: "resume delivery",
    p.RecordBackup: "record backup",
    p.UnwatchBackups: "unwatch backups",
    p.SetKey: "set key",
    p.HoldKey: "hold key",
    p.DeleteExchange: "delete exchange",
    p.DeleteQueue: "delete queue",
    p.PurgeQueue: "purge queue",
    p.PurgeKey: "purge key",
    p.RemoveMessages: "delete messages",
    p.WakeMessages: "requeue messages",
    p.MoveMessages: "move messages",
    p.RevokeTasks: REVOKE_TASKS,
    p.DismissTasks: "dismiss tasks",
    p.BreakLock: "break lock",
    p.FlushCache: "flush cache",
    p.KeepHistory: "keep history",
    p.EraseRuns: "erase runs",
    p.PurgeResults: "purge results",
    p.AnnounceAgain: "run tasks again",
    p.MarkDeploy: "mark deploy",
}
"""The administrative operations, and the action name under which each is recorded."""

AUDITED: Final = {**ADMIN_ACTIONS, p.DeleteResult: "forget task"}
"""The operations audited by type. Result deletion is routine, so only the CLI's is recorded."""
SCHEDULE_ACTIONS: Final = {
    verb: f"{verb} schedule entry" for verb in ("set", "pause", "resume", "run", "delete")
}
"""The action name for each verb of a `ScheduleEdit`. These too are recorded only for the CLI."""
COMMAND_NAME: Final = "raftmq"
"""The client name that the `raftmq` CLI reports."""

DRY_RUN_OPERATIONS: Final = (p.RemoveMessages, p.WakeMessages, p.MoveMessages)
"""Operations that are only a dry run when they list no message IDs."""

REFUSALS_PER_SECOND: Final = 20
CONTENT_FIELDS: Final = ("text", "cause", "prefix")
"""Filters whose values are masked in every record."""
_STATUS: Final = re.compile(r"(refused|not answered): \d+")
LOGIN: Final = "log in"
NOT_ANSWERED: Final = "not answered: the client disconnected, so the outcome is unknown"


class AuditLog:
    """Writes audit records for the administrative actions of this node's clients."""

    def __init__(self, cluster: Cluster, sessions: LocalSessions, auth: ClientAuth) -> None:
        self._cluster, self._sessions, self._auth = cluster, sessions, auth
        self.waiting: dict[int, dict[int, AuditRecord]] = {}
        """Audited operations that are awaiting a response: session -> seq -> record."""
        self._second = self._refusals = 0
        self._purges = PurgeRecords()

    def track_operation(self, local: LocalSession, operation: Any) -> None:
        """Start tracking an audited operation. It is recorded once its outcome is known."""
        if _is_http_session(local) or not self._is_audited(local, operation):
            return
        session, cluster = local.caller.session, self._cluster
        registered = cluster.registry.get(session)
        record = self._record(
            registered.user if registered is not None else "",
            self._auth.origin(local.link.identity).address if local.link is not None else "",
            _action_name(operation),
            {"vhost": local.caller.vhost, **_fields(operation)},
        )
        self.waiting.setdefault(session, {})[operation.seq] = record

    def _is_audited(self, local: LocalSession, operation: Any) -> bool:
        kind = type(operation)
        if kind is p.PurgeKey:
            return not operation.dry_run
        if kind in ADMIN_ACTIONS:
            return kind not in DRY_RUN_OPERATIONS or bool(operation.ids)
        if kind is p.PutResult:
            return operation.key.startswith(AUDITED_KEYS) and bool(_action_name(operation))
        if kind is p.PutCached:
            if operation.purpose is None or operation.purpose.verb not in SCHEDULE_ACTIONS:
                return False
        elif kind is not p.DeleteResult or not (
            _forgets_task(operation) or _forgets_schedule(operation)
        ):
            return False
        session = self._cluster.registry.get(local.caller.session)
        return session is not None and session.client.get("name") == COMMAND_NAME

    def record_outcomes(self, local: LocalSession, frame: bytes) -> None:
        """Record the outcome of each audited operation whose response is in an outgoing frame."""
        asked = self.waiting.get(local.caller.session)
        if asked is None:
            return
        for answer in p.decode_answers(frame):
            match answer:
                case p.Confirmed(seqs=seqs):
                    outcomes = dict.fromkeys(seqs, "done")
                case p.Replied(seq=seq, value=[False, *_]) if (
                    seq in asked and asked[seq].did in SCHEDULE_ACTIONS.values()
                ):
                    del asked[seq]  # the compare-and-set failed, and the client will repeat it
                    continue
                case p.Replied(seq=seq, value=False) if (
                    seq in asked and asked[seq].did == CANCEL_WORKFLOW
                ):
                    del asked[seq]  # likewise
                    continue
                case p.Replied(seq=seq, value=[_, _, _, _] as step) if (
                    seq in asked and asked[seq].did == ADMIN_ACTIONS[p.PurgeKey]
                ):
                    session, now_ms = local.caller.session, self._cluster.now_ms
                    self._write_purges(
                        self._purges.add(session, asked.pop(seq), PurgeStep(*step), now_ms)
                    )
                    continue
                case p.Replied(seq=seq, value=value):
                    outcomes = {seq: f"done: {value}" if type(value) is int else "done"}
                case p.RefusedAnswer(seq=seq, code=code, text=text):
                    outcomes = {seq: f"refused: {code} {text}"}
                case _:
                    continue
            for seq, outcome in outcomes.items():
                if (record := asked.pop(seq, None)) is not None:
                    self._write(record, outcome)
        if not asked:
            del self.waiting[local.caller.session]

    def record_abandoned(self) -> None:
        """Record the operations whose client disconnected before the response was sent."""
        self._write_purges(self._purges.pop_due(self._cluster.now_ms))
        for session, asked in list(self.waiting.items()):
            local = self._sessions.by_session.get(session)
            if local is None or local.link is None:
                del self.waiting[session]
                for record in asked.values():
                    self._write(record, NOT_ANSWERED)

    def record_action(
        self, user: str, address: str, did: str, what: Mapping[str, Any], outcome: str
    ) -> None:
        """Record an administrative action that was not submitted as a client operation."""
        self._write(self._record(user, address, did, displayable_table(what)), outcome)

    def record_rejected_login(self, user: str, address: str, vhost: str, why: str) -> None:
        """Record a rejected login."""
        self._record_rejection(user, address, vhost, LOGIN, why)

    def record_permission_error(
        self, local: LocalSession, user: str, operation: Any, why: str
    ) -> None:
        """Record a permission error for an operation that is not otherwise audited."""
        is_recorded = type(operation) in ADMIN_ACTIONS or self._is_audited(local, operation)
        if not is_recorded and not _is_http_session(local):
            address = self._auth.origin(local.link.identity).address if local.link else ""
            self._record_rejection(user, address, local.caller.vhost, type(operation).__name__, why)

    def _record_rejection(self, user: str, address: str, vhost: str, did: str, why: str) -> None:
        self._write(self._record(user, address, did, {"vhost": vhost}), f"refused: {why}")

    def _record(self, user: str, address: str, did: str, what: dict[str, Any]) -> AuditRecord:
        at = datetime.fromtimestamp(self._cluster.unix_ms / 1000, UTC)
        return AuditRecord(
            at=at.isoformat(timespec="milliseconds"),
            node=self._cluster.node,
            user=user,
            address=address,
            did=did,
            what=what,
        )

    def _write_purges(self, purges: Iterable[CombinedSteps]) -> None:
        for steps in purges:
            self._write(steps.record, f"done: {steps.removed}")

    def _write(self, record: AuditRecord, outcome: str) -> None:
        record = _without_content(msgspec.structs.replace(record, outcome=outcome))
        if record.is_refused:
            second = self._cluster.now_ms // 1000
            if second != self._second:
                self._second, self._refusals = second, 0
            self._refusals += 1
            if self._refusals > REFUSALS_PER_SECOND:
                return
        self._auth.audit(record)


def _without_content(record: AuditRecord) -> AuditRecord:
    """Mask the fields that can contain a task's arguments or error, because logs are widely read.

    Those include cache keys and the names of locks in a domain, which are derived from calls.
    """
    if not (record.user or record.address):
        return record  # the node's own action, such as a rebuild with its cause
    names = {*CONTENT_FIELDS}
    if record.what.get("domain"):
        names.add("name")
    if "cache" in record.what:
        names.add("key")

    def mask(fields: dict[str, Any]) -> dict[str, Any]:
        return fields | {name: MASK for name in names if fields.get(name)}

    what = mask(record.what)
    if isinstance(chosen := what.get("chosen"), dict):
        what["chosen"] = mask(chosen)
    if what == record.what:
        return record
    # An error message may repeat those values.
    status = _STATUS.match(record.outcome)
    return msgspec.structs.replace(
        record, what=what, outcome=status[0] if status else record.outcome
    )


def _forgets_task(operation: p.DeleteResult) -> bool:
    # An erasure is recorded once, as `EraseRuns`, and without the IDs of its tasks.
    return operation.key.startswith(RESULT_KEY) and not operation.is_erasure


def _forgets_schedule(operation: object) -> bool:
    return isinstance(operation, p.DeleteResult) and operation.key.startswith(DESCRIPTION_KEY)


def _is_http_session(local: LocalSession) -> bool:
    """Return whether a session belongs to this node's HTTP server.

    The HTTP server writes its own audit records, because the user and address behind each request
    are not visible here.
    """
    return local.link is not None and local.link.is_own


def _action_name(operation: Any) -> str:
    """Return the name under which an operation is recorded, or "" for a worker's dry run."""
    if isinstance(operation, p.PutResult):
        if operation.key == TAIL_KEY:
            return CANCEL_WORKFLOW
        request = decode_request(operation.value)
        if request is None or (request.dry_run and request.verb in CHANGES):
            return ""
        return AUDIT_NAMES.get(request.verb, "")
    if _forgets_schedule(operation):
        return "forget schedule"
    return AUDITED.get(type(operation)) or SCHEDULE_ACTIONS[operation.purpose.verb]


def _fields(operation: msgspec.Struct) -> dict[str, Any]:
    """Return an operation's fields for the audit log.

    Passwords are redacted, lists are replaced with their length, and long strings are truncated.
    """
    if isinstance(operation, p.SetWebhook):
        return {"heartbeat": operation.heartbeat}  # the URL is a secret
    if isinstance(operation, p.PutResult) and operation.key == TAIL_KEY:
        try:
            ids = decode_tail(operation.value).ids
        except ValueError:
            ids = []
        return displayable_table({"id": ids[0]} if len(ids) == 1 else {"ids": len(ids)})
    if isinstance(operation, p.PutResult) and (request := decode_request(operation.value)):
        named = {"id": request.task_id, "name": request.worker, "queue": request.queue}
        given = {**named, "concurrency": request.concurrency}
        return displayable_table({name: value for name, value in given.items() if value})
    if isinstance(operation, p.BreakLock):
        name = MASK if operation.is_secret else operation.name
        return displayable_table(
            {"domain": operation.domain, "name": name, "token": operation.token}
        )
    if isinstance(operation, p.PurgeKey):
        return displayable_table({"queue": operation.queue, "key": operation.key})
    if isinstance(operation, p.DeleteResult):
        name, prefix = (
            ("app", DESCRIPTION_KEY) if _forgets_schedule(operation) else ("id", RESULT_KEY)
        )
        return displayable_table({name: operation.key.removeprefix(prefix)})
    if isinstance(operation, p.PutCached) and operation.purpose is not None:
        return displayable_table({"app": operation.purpose.app, "name": operation.purpose.name})
    fields: dict[str, Any] = {}
    for name in operation.__struct_fields__:
        value = getattr(operation, name)
        if name == "seq" or value is None or value == {}:
            continue
        if isinstance(value, PasswordHash):
            value = "changed"
        elif isinstance(value, tuple):
            value = len(value)
        elif name == "grants":
            value = {vhost: Role(role).name.lower() for vhost, role in value.items()}
        fields[name] = value
    return displayable_table(fields)


RECORDS: Final = "audit"
"""The inspection kind that requests a node's recent audit records."""


def merge_recent_records(records: Mapping[str, Iterable[AuditRecord]]) -> list[AuditRecord]:
    """Merge the recent audit records of several nodes, newest first."""
    found = [record for of_node in records.values() for record in of_node]
    found.sort(key=lambda record: record.at, reverse=True)
    kept: list[AuditRecord] = []
    for ring in AuditRing:
        kept += [record for record in found if record.ring is ring][: ring.limit]
    return sorted(kept, key=lambda record: record.at, reverse=True)
