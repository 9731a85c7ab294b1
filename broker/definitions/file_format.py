"""Reads definitions files from RaftMQ and RabbitMQ 3.6 to 4.x, and writes them in RaftMQ's format.

Both formats use the same top-level lists. Entries that RaftMQ does not support are reported in
`FileContents.left_out`.
"""

import hashlib
import json
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from broker.core.metadata.policies import ALTERNATE
from broker.core.metadata.routing import KINDS, PREDECLARED
from broker.definitions.arguments import PACKED, pack_arguments, unpack_arguments
from broker.definitions.rabbitmq_patterns import translate_pattern
from broker.definitions.rabbitmq_permissions import Permissions
from broker.definitions.schedules import ScheduleDefinition, definition_of, entry_of
from broker.errors import ConfigError
from broker.escaping import escape_json
from broker.system.json_errors import json_fault
from broker.wire.access import ALL_VHOSTS, ROLES
from broker.wire.settings import POLICY_SETTINGS, without_unlimited
lazy from kombu_transport.beat.spellings import upgraded_cron


class ExchangeDefinition(msgspec.Struct, frozen=True, omit_defaults=True):
    """An exchange in a definitions file."""

    vhost: str
    name: str
    type: str = "direct"
    durable: bool = True
    auto_delete: bool = False
    internal: bool = False
    arguments: dict[str, Any] = {}


class QueueDefinition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A queue in a definitions file."""

    vhost: str
    name: str
    durable: bool = True
    auto_delete: bool = False
    arguments: dict[str, Any] = {}
    paused: bool = False


class BindingDefinition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A binding in a definitions file."""

    vhost: str
    source: str
    destination: str
    destination_type: str = "queue"  #: "queue" or "exchange"
    routing_key: str = ""
    arguments: dict[str, Any] = {}

    @property
    def name(self) -> str:
        """The display name of the binding."""
        return f"{self.source} -> {self.destination}"


class PolicyDefinition(
    msgspec.Struct, frozen=True, omit_defaults=True, rename={"apply_to": "apply-to"}
):
    """A policy in a definitions file."""

    vhost: str
    name: str
    pattern: str
    definition: dict[str, Any]
    apply_to: str = "all"
    priority: int = 0


class UserDefinition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A user in a definitions file."""

    name: str
    grants: dict[str, str] = {}  #: role by virtual host, or `*` for all
    password: str = ""  #: never exported

    @property
    def vhost(self) -> str:
        """Always empty, because users do not belong to a virtual host."""
        return ""


class PausedTaskDefinition(msgspec.Struct, frozen=True):
    """A paused task name in a definitions file."""

    vhost: str
    name: str


class Definitions(msgspec.Struct, frozen=True):
    """All entries of a definitions file, in the order in which an import creates them."""

    limits: dict[str, int] = {}
    exchanges: list[ExchangeDefinition] = []
    queues: list[QueueDefinition] = []
    bindings: list[BindingDefinition] = []
    policies: list[PolicyDefinition] = []
    users: list[UserDefinition] = []
    schedules: list[ScheduleDefinition] = []
    paused_tasks: list[PausedTaskDefinition] = []


class FileContents(NamedTuple):
    """The result of parsing a definitions file."""

    definitions: Definitions
    left_out: list[str]  #: unsupported entries and settings, each with the reason
    unneeded: list[str]  #: likewise, the entries that are no configuration
    is_from_rabbitmq: bool


class InvalidDefinitions(ValueError):
    """The definitions file is invalid. The message gives the reason and location."""


def dump_definitions(definitions: Definitions) -> str:
    """Serialize definitions as JSON, with one entry per line."""
    lines = []
    for name, part in msgspec.structs.asdict(definitions).items():
        if isinstance(part, dict):
            entries = [f"{json.dumps(key)}: {value}" for key, value in part.items()]
            marks = "{}"
        else:
            entries = [json.dumps(_entry(each), ensure_ascii=False) for each in part]
            marks = "[]"
        inner = ",\n".join(f"    {entry}" for entry in entries)
        lines.append(f'  "{name}": {marks[0]}\n{inner}\n  {marks[1]}' if inner else "")
    return escape_json("{\n" + ",\n".join(filter(None, lines)) + "\n}\n")


def _entry(definition: Any) -> dict[str, Any]:
    """Convert a definition to a JSON-serializable dict."""
    entry: dict[str, Any] = msgspec.to_builtins(definition)
    return {**entry, **pack_arguments(definition.arguments)} if entry.get("arguments") else entry


def read(text: str, vhost: str) -> FileContents:
    """Parse a definitions file, using `vhost` for entries that do not specify a virtual host.

    Raises:
        InvalidDefinitions: The file is invalid.
    """
    for number, line in enumerate(text.splitlines(), 1):
        if any("\udc80" <= character <= "\udcff" for character in line):
            raise InvalidDefinitions(f"invalid UTF-8 on line {number}: save the file as UTF-8")
    if not text.strip():
        raise InvalidDefinitions("the file is empty")
    try:
        table = json.loads(text, parse_constant=_reject_constant, parse_float=_number)
    except json.JSONDecodeError as error:
        raise InvalidDefinitions(json_fault(error)) from error
    except RecursionError as error:
        raise InvalidDefinitions("the JSON is nested too deeply") from error
    if not isinstance(table, dict) or not any(key in table for key in _PARTS):
        raise InvalidDefinitions(
            f"no definitions found: expected an object with any of {', '.join(_PARTS)}"
        )
    if "schedules" in table:  # parsed again, because a task's argument 1.0 must remain a float
        table["schedules"] = json.loads(text)["schedules"]
    return _Reader(table, vhost).read_all()


_PARTS: Final = (
    *("exchanges", "queues", "bindings", "policies"),
    *("users", "limits", "schedules", "paused_tasks", "vhosts"),
)
_RABBITMQ_PARTS: Final = (
    *("permissions", "topic_permissions", "parameters", "global_parameters"),
    *("rabbit_version", "rabbitmq_version", "rabbitmq_definition_format", "product_name"),
    *("product_version", "original_cluster_name", "original_vhost_name"),
    *("explanation", "description", "metadata"),
)
_OTHER_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    QueueDefinition: ("type",),
    UserDefinition: ("tags", "limits", "password_hash", "hashing_algorithm"),
}
"""Fields of RabbitMQ's entries that the structs lack."""
_OF_QUEUES: Final = frozenset(POLICY_SETTINGS)
_REASONS: Final = {
    "ha-": "queues are always replicated",
    "federation": "federation is not supported",
    "queue-": "queue storage is not configurable",
}
"""Why RaftMQ ignores a RabbitMQ policy setting, keyed by the setting's prefix."""
_GUEST: Final = "guest"


def _number(text: str) -> int | float:
    """Parse a JSON float, returning an int if it is a whole number.

    YAML-to-JSON converters write large integers in the form 8.64e+07.
    """
    number = float(text)
    return int(number) if number.is_integer() else number


def _reject_constant(text: str) -> object:
    raise InvalidDefinitions(f"not valid JSON: {text} is not a number")


def _invalid_entry(place: str, entry: dict[str, Any], error: Exception) -> InvalidDefinitions:
    name = entry.get("name")
    named = f" ('{name}')" if isinstance(name, str) else ""
    text = str(error).replace(" - at `$.", " at `")
    return InvalidDefinitions(f"{place}{named}: {text}")


class _Reader:
    """Parses the sections of one definitions file."""

    def __init__(self, table: dict[str, Any], vhost: str) -> None:
        self._table, self._vhost = table, vhost
        self._left_out: list[str] = []
        self._unneeded: list[str] = []
        self._missing: set[tuple[str, str, str]] = set()
        """(kind, virtual host, name) of each skipped exchange and queue."""

    def read_all(self) -> FileContents:
        """Parse all sections and return the definitions and the skipped entries."""
        definitions = Definitions(
            limits=self._limits(),
            exchanges=list(self._exchanges()),
            queues=list(self._queues()),
            bindings=list(self._bindings()),
            policies=list(self._policies()),
            users=list(self._users()),
            schedules=list(self._schedules()),
            paused_tasks=[
                self._convert(PausedTaskDefinition, *each) for each in self._entries("paused_tasks")
            ],
        )
        self._report_unsupported()
        is_from_rabbitmq = not {"rabbit_version", "rabbitmq_version"}.isdisjoint(self._table)
        return FileContents(definitions, self._left_out, self._unneeded, is_from_rabbitmq)

    # --- Entries --------------------------------------------------------------------------

    def _entries(self, key: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield each entry of a section, with its location for use in error messages."""
        entries = self._table.get(key) or []
        if not isinstance(entries, list):
            raise InvalidDefinitions(f"{key} must be a list")
        for number, entry in enumerate(entries, 1):
            if not isinstance(entry, dict):
                raise InvalidDefinitions(f"{key}, entry {number}: expected an object")
            yield f"{key}, entry {number}", entry

    def _convert[T: msgspec.Struct](self, kind: type[T], place: str, entry: dict[str, Any]) -> T:
        """Convert an entry to a struct. RabbitMQ writes empty tables as `[]`, which is accepted."""
        entry = {
            key: {} if value == [] else value for key, value in entry.items() if value is not None
        }
        try:
            entry = unpack_arguments(entry)
        except (ValueError, msgspec.DecodeError) as error:
            raise InvalidDefinitions(
                f"{place}: invalid {PACKED}: remove this field or export the definitions again"
            ) from error
        self._report_unknown_fields(kind, place, entry)
        try:
            return msgspec.convert({"vhost": self._vhost, **entry}, kind)
        except msgspec.ValidationError as error:
            raise _invalid_entry(place, entry, error) from error

    def _report_unknown_fields[T: msgspec.Struct](
        self, kind: type[T], place: str, entry: dict[str, Any]
    ) -> None:
        known = (*kind.__struct_encode_fields__, *_OTHER_FIELDS.get(kind, ()), PACKED)
        for name in entry:
            if name not in known:
                self._skip(f"'{name}' in {place}", "unknown field")

    def _skip(self, what: str, why: str) -> None:
        self._left_out.append(f"{what}: {why}")

    def _limits(self) -> dict[str, int]:
        limits = self._table.get("limits") or {}
        if limits and "rabbitmq_version" in self._table:  # a RabbitMQ single-vhost export
            self._skip("limits of the virtual host", "limits apply to the whole cluster")
            return {}
        try:
            return msgspec.convert(limits, dict[str, int])
        except msgspec.ValidationError as error:
            raise InvalidDefinitions(f"limits: {error}") from error

    def _exchanges(self) -> Iterator[ExchangeDefinition]:
        for place, entry in self._entries("exchanges"):
            each = self._convert(ExchangeDefinition, place, entry)
            if each.name in PREDECLARED:
                continue
            if each.type in KINDS:
                yield each
                continue
            self._missing.add(("exchange", each.vhost, each.name))
            why = f"type '{each.type}' is not supported"
            if each.type == "x-delayed-message":
                why += "; tasks with an eta or countdown work without it"
            self._skip(f"exchange '{each.name}' in '{each.vhost}'", why)

    def _queues(self) -> Iterator[QueueDefinition]:
        for place, entry in self._entries("queues"):
            each = self._convert(QueueDefinition, place, entry)
            if "stream" not in (each.arguments.get("x-queue-type"), entry.get("type")):
                arguments = without_unlimited(each.arguments) or {}
                yield msgspec.structs.replace(each, arguments=arguments)
                continue
            self._missing.add(("queue", each.vhost, each.name))
            self._skip(f"queue '{each.name}' in '{each.vhost}'", "streams are not supported")

    def _bindings(self) -> Iterator[BindingDefinition]:
        for place, entry in self._entries("bindings"):
            each = self._convert(BindingDefinition, place, entry)
            if each.destination_type not in ("queue", "exchange"):
                raise InvalidDefinitions(f"{place}: destination_type must be queue or exchange")
            ends = (
                ("exchange", each.vhost, each.source),
                (each.destination_type, each.vhost, each.destination),
            )
            if self._missing.intersection(ends):
                why = "its source or destination was skipped"
                self._skip(f"binding '{each.name}' in '{each.vhost}'", why)
            elif each.source:  # the default exchange needs no bindings
                yield each

    def _policies(self) -> Iterator[PolicyDefinition]:
        policies = [
            self._with_supported_settings(self._convert(PolicyDefinition, *each))
            for each in self._entries("policies")
        ]
        for each in policies:
            what, settings = f"policy '{each.name}' in '{each.vhost}'", each.definition
            if not settings:
                if not any(other.definition and _outranks(each, other) for other in policies):
                    continue
                # Only one policy applies to a queue, so this one still exempts its queues from the
                # other's limits. A policy needs a setting, and this one has no effect.
                settings = {"paused": False}
            to = "queues" if each.apply_to.endswith("_queues") else each.apply_to
            if to != each.apply_to:
                self._skip(
                    f"{each.apply_to} of {what}",
                    "RaftMQ has no queue types, so the policy applies to all matching queues",
                )
            pattern = translate_pattern(each.pattern)
            if pattern != each.pattern:
                self._skip(
                    f"pattern '{each.pattern}' of {what}",
                    f"rewritten as '{pattern}', which matches the same names",
                )
            yield msgspec.structs.replace(each, pattern=pattern, definition=settings, apply_to=to)

    def _with_supported_settings(self, policy: PolicyDefinition) -> PolicyDefinition:
        what = f"policy '{policy.name}' in '{policy.vhost}'"
        if policy.apply_to == "streams":
            self._skip(what, "streams are not supported")
            return msgspec.structs.replace(policy, definition={})
        known = {ALTERNATE} if policy.apply_to == "exchanges" else _OF_QUEUES
        known = known | {ALTERNATE} if policy.apply_to == "all" else known
        settings = {}
        for name, value in policy.definition.items():
            if name not in known:
                reasons = (why for start, why in _REASONS.items() if name.startswith(start))
                self._skip(f"{name} of {what}", next(reasons, "unsupported setting"))
            elif (name, value) != ("delivery-limit", -1):
                settings[name] = value
        return msgspec.structs.replace(policy, definition=settings)

    def _schedules(self) -> Iterator[ScheduleDefinition]:
        """Yield the schedule entries in the normalized form that an export has."""
        for place, entry in self._entries("schedules"):
            given = {key: value for key, value in entry.items() if value is not None}
            try:
                each = msgspec.convert({"vhost": self._vhost, **given}, ScheduleDefinition)
                each = self._with_supported_cron(each)
                yield definition_of(each.vhost, each.application, each.name, entry_of(each))
            except (msgspec.ValidationError, ConfigError, UnicodeError) as error:
                raise _invalid_entry(place, entry, error) from error

    def _with_supported_cron(self, schedule: ScheduleDefinition) -> ScheduleDefinition:
        """Keep the times of an exported entry that an earlier version has stored."""
        if (cron := upgraded_cron(schedule.cron)) != schedule.cron:
            self._skip(
                f"cron {schedule.cron!r} of schedule entry {schedule.name!r}",
                f"rewritten as '{cron}', which is how Celery reads it; check that this is intended",
            )
        return msgspec.structs.replace(schedule, cron=cron)

    # --- Users ----------------------------------------------------------------------------

    def _users(self) -> Iterator[UserDefinition]:
        lists = ("permissions", "topic_permissions")
        entries, topics = ([entry for _, entry in self._entries(key)] for key in lists)
        permissions = Permissions(entries, topics, self._vhost)
        for place, entry in self._entries("users"):
            each = self._convert(UserDefinition, place, entry)
            if each.name == _GUEST and _is_guest(entry):
                self._unneeded.append("user 'guest': its default password is public")
                continue
            if entry.get("limits"):
                self._skip(f"limits of user '{each.name}'", "per-user limits are not supported")
            if wrong := [role for role in each.grants.values() if role not in ROLES]:
                raise InvalidDefinitions(
                    f"{place}: role '{wrong[0]}' is unknown; use {', '.join(ROLES)}"
                )
            tags = entry.get("tags") or []
            if isinstance(tags, str):
                tags = tags.replace(",", " ").split()
            role = "operator" if "policymaker" in tags else "app"
            grants = dict.fromkeys(permissions.vhosts_of(each.name), role)
            for tag, everywhere in (("monitoring", "monitor"), ("administrator", "admin")):
                if tag in tags:
                    grants[ALL_VHOSTS] = everywhere
            yield msgspec.structs.replace(each, grants=each.grants or grants)
        for what, why in permissions.untranslatable():
            self._skip(what, why)

    # --- RabbitMQ-only sections -----------------------------------------------------------

    def _report_unsupported(self) -> None:
        for name in self._table:
            if name not in _PARTS + _RABBITMQ_PARTS:
                self._skip(f"'{name}'", "unknown section")
        users = {entry["name"] for _, entry in self._entries("users")}
        for user in dict.fromkeys(
            str(each.get("user")) for _, each in self._entries("permissions")
        ):
            if user not in users:
                self._skip(f"permissions of user '{user}'", "the file does not define this user")
        for _, entry in self._entries("parameters"):
            kind, name = entry.get("component", "parameter"), entry.get("name", "")
            self._skip(f"{kind} '{name}'", "RaftMQ has no equivalent")
        for _, entry in self._entries("vhosts"):
            if entry.get("limits"):
                self._skip(
                    f"limits of virtual host '{entry.get('name', '')}'",
                    "limits apply to the whole cluster",
                )


def _outranks(policy: PolicyDefinition, other: PolicyDefinition) -> bool:
    """Return whether RabbitMQ would prefer `policy` for a queue whose name matches both."""
    kinds = {policy.apply_to, other.apply_to} - {"all", "queues"}
    share_queues = kinds <= {"classic_queues"} or kinds <= {"quorum_queues"}
    return share_queues and policy.vhost == other.vhost and policy.priority > other.priority


def _is_guest(entry: dict[str, Any]) -> bool:
    """Return whether a user entry has RabbitMQ's default password, `guest`."""
    if entry.get("password") == _GUEST:
        return True
    with suppress(ValueError, TypeError):
        hashed = b64decode(entry.get("password_hash") or "")
        for kind in (hashlib.sha256, hashlib.sha512):
            if hashed[4:] == kind(hashed[:4] + _GUEST.encode()).digest():
                return True
    return False
