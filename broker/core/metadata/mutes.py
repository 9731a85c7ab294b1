"""The mutes of health warnings.

Expiry needs no log entry: readers skip expired mutes, and the next change removes them.
"""

from broker.core.shard.contract import Context, Refusal
from broker.errors import Code
from broker.wire.base import convert_struct
from broker.wire.lasting_limits import LastingLimit
from broker.wire.mutes import MUTES_MAX, MUTES_PER_VHOST_MAX, Mute, MuteSet


class Mutes:
    """The mutes of all virtual hosts."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.records: list[Mute] = []  #: replaced on each change, so a checkpoint can refer to it

    def active(self, unix_ms: int) -> list[Mute]:
        """Return the mutes that are in effect at a time."""
        return [each for each in self.records if each.until_ms > unix_ms]

    def change(self, command: MuteSet) -> Refusal | tuple[int, str] | None:
        """Store a mute and return its end and its user, or remove one."""
        target, now_ms = command.target, self._context.now_ms
        active = self.active(now_ms)
        others = [each for each in active if each.key != target.key]
        if not command.duration_ms:
            if len(others) == len(active):
                text = f"there is no mute of {target.label}; see `raftmq warning muted`"
                return Refusal(Code.NOT_FOUND, text)
            self.records = others
            return None
        in_vhost = sum(each.vhost == target.vhost for each in others)
        if in_vhost >= MUTES_PER_VHOST_MAX or len(others) >= MUTES_MAX:
            text = LastingLimit.MUTES.format(MUTES_PER_VHOST_MAX, f"{MUTES_MAX:,}")
            return Refusal(Code.RESOURCE_EXHAUSTED, text)
        mute = convert_struct(Mute, target, until_ms=now_ms + command.duration_ms, by=command.by)
        self.records = [*others, mute]
        return mute.until_ms, mute.by
