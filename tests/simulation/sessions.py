"""Independent model of the live sessions, derived from the metadata shard's log.

An expiry carries the session epoch that its proposer knew. If a stalled node or a deposed leader
proposes it after the session has resumed elsewhere, it must have no effect. Likewise, a command
from a link that the client has since abandoned must not move the session.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from broker.wire.commands import AnyCommand, SessionClose, SessionOpen, SessionResume, command_id
from tests.simulation.violation import Violation


@dataclass
class _Session:
    place: tuple[str, int, int]  #: (node, boot, link) where the client opened the session
    turn: int
    epoch: int = 1
    resumed: bool = False

    def try_move(self, turn: int) -> bool:
        """Move the session to link number `turn`, or return False if a later link exists."""
        if turn < self.turn:
            return False
        self.epoch += 1
        self.turn = turn
        return True


@dataclass
class SessionModel:
    """Model of the session registry. It must receive every entry of shard 0 in order."""

    living: dict[int, _Session] = field(default_factory=dict)
    tokens: dict[bytes, int] = field(default_factory=dict)

    def apply_entry(
        self, index: int, commands: Sequence[AnyCommand], found: Collection[int]
    ) -> None:
        """Apply an entry to the model and compare it with the sessions `found` in the machine."""
        for offset, command in enumerate(commands):
            match command:
                case SessionOpen():
                    self._open(command, command_id(index, offset))
                case SessionResume(session=id, token=token) if self.tokens.get(token) == id:
                    if self.living[id].try_move(command.turn):
                        self.living[id].resumed = True
                case SessionClose(session=id, epoch=epoch):
                    self._close(id, epoch)
                case _:
                    pass
        if found != self.living.keys():
            text = f"after entry {index} there are {sorted(found)}, not {sorted(self.living)}"
            raise Violation("resumed sessions are not expired", text)

    def _open(self, command: SessionOpen, id: int) -> None:
        place = (command.node, command.boot, command.link)
        known = self.tokens.setdefault(command.token, id)
        if known == id:
            self.living[id] = _Session(place, command.turn)
            return
        session = self.living[known]
        if not session.resumed and session.place != place and session.try_move(command.turn):
            session.place = place

    def _close(self, id: int, epoch: int) -> None:
        session = self.living.get(id)
        if session is not None and epoch in (0, session.epoch):
            del self.living[id]
            self.tokens = {token: of for token, of in self.tokens.items() if of != id}
