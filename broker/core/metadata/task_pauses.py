"""The paused task names of all virtual hosts, which are part of the topology."""

from collections.abc import Iterable, Iterator

from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.wire.lasting_limits import LastingLimit
from broker.wire.set_aside import PAUSES_MAX, PAUSES_PER_VHOST_MAX, PausedTask, TaskPause, TaskRule


class TaskPauses:
    """The task names that are paused or were resumed at a limited rate.

    Only the queues can tell when a gradual resume has finished, so its record stays until the name
    is changed again or the space is needed.
    """

    def __init__(self) -> None:
        self._by_vhost: dict[str, dict[str, PausedTask]] = {}
        self.active: dict[str, dict[str, PausedTask]] = {}
        """The records of the virtual hosts in which at least one name is paused now."""

    def __iter__(self) -> Iterator[PausedTask]:
        """Yield all records, by virtual host and then from the oldest change to the newest."""
        for vhost in sorted(self._by_vhost):
            yield from self._by_vhost[vhost].values()

    def rules(self, vhost: str) -> tuple[TaskRule, ...]:
        records = self._by_vhost.get(vhost, {}).values()
        return tuple(TaskRule(each.name, each.rate) for each in records)

    def change(self, vhost: str, command: TaskPause, now_ms: int) -> Refusal | bool:
        """Pause or resume a name, and return whether that changed anything."""
        name, before = command.name, self._by_vhost.get(vhost, {}).get(command.name)
        if before is None:
            if not command.paused:
                text = f"task '{name}' is not paused in virtual host '{vhost}'"
                return Refusal(Code.NOT_FOUND, text)
            if refusal := self._make_room(vhost):
                return refusal
        elif before.rate == command.rate and (command.paused or command.rate is not None):
            return False
        else:
            self._remove(before)
        if command.paused or command.rate is not None:
            self._add(PausedTask(vhost, name, now_ms, command.by, command.rate))
        return True

    def _make_room(self, vhost: str) -> Refusal | None:
        """Drop the oldest record of a gradual resume if another record would exceed a limit."""
        own = list(self._by_vhost.get(vhost, {}).values())
        for records, most in ((own, PAUSES_PER_VHOST_MAX), (list(self), PAUSES_MAX)):
            if len(records) >= most:
                resumed = [each for each in records if each.rate is not None]
                if not resumed:
                    return Refusal(Code.RESOURCE_EXHAUSTED, LastingLimit.PAUSES.format(most))
                self._remove(min(resumed, key=lambda each: each.since_ms))
                break
        return None

    def _add(self, record: PausedTask) -> None:
        self._by_vhost.setdefault(record.vhost, {})[record.name] = record
        self._index(record.vhost)

    def _remove(self, record: PausedTask) -> None:
        del self._by_vhost[record.vhost][record.name]
        self._index(record.vhost)

    def _index(self, vhost: str) -> None:
        records = self._by_vhost[vhost]
        self.active.pop(vhost, None)
        if any(each.rate is None for each in records.values()):
            self.active[vhost] = records
        elif not records:
            del self._by_vhost[vhost]

    def load(self, records: Iterable[PausedTask]) -> None:
        self._by_vhost.clear()
        self.active.clear()
        for record in records:
            self._add(record)
