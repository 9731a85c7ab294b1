"""Simulated operator that also adds removed names and sets the replicas. It repairs no node."""

from broker.core.metadata.nodes import NodeState
from tests.simulation.operator import PROMOTE_AGAIN_MS, Operator


class RepairOperator(Operator):
    requested_factor = 0  #: of the last request, which the node list may not show yet

    @property
    def is_removing(self) -> bool:
        """Whether a removal is requested, which the node list may not show yet."""
        return self.busy.endswith(("leaves", "is replaced"))

    def leave(self, place: int) -> bool:
        return self._scene.tolerates(removals=1) and super().leave(place)

    def set_replicas(self, factor: int) -> bool:
        """Request a factor until it is set or another is wanted, even during other changes."""
        scene = self._scene
        if not scene.tolerates(factor=factor):
            return False
        factor = self.requested_factor = min(factor, max(3, len(scene.checker.members.present)))

        def request() -> None:
            if self.requested_factor == factor != scene.checker.factor:
                self._request("replicas", "", again, replicas=factor)

        def again(code: int | None) -> None:
            scene.world.after(PROMOTE_AGAIN_MS, lambda: scene.while_chaos(request))

        request()
        return True

    def remove_and_add(self, place: int, *, keeps_disk: bool) -> bool:
        """Start removing a member, which is then added again under its name."""
        name = self._one_of_members(place)
        if self.busy or name is None or not self._scene.tolerates(removals=1):
            return False
        self.busy = f"{name} leaves"
        self._add_again(name, keeps_disk)
        return True

    def _add_again(self, name: str, keeps_disk: bool) -> None:
        scene = self._scene
        node, state = scene.nodes[name], scene.checker.members.get(name).state

        def again(code: int | None) -> None:
            scene.world.after(PROMOTE_AGAIN_MS, lambda: self._add_again(name, keeps_disk))

        if state is not NodeState.JOINING:
            self._request("add" if state is NodeState.REMOVED else "remove", name, again)
            return
        self.busy = f"{name} joins"
        node.seen["names added again"] += 1
        node.mount(node.directory if keeps_disk else None)
        node.gone, node.founds, node.wiped = False, False, True
        node.restart()
        self._promote(name)

    def _promote(self, name: str) -> None:
        """Also start the node again if a peer with an outdated list has dismissed it as removed."""
        node = self._scene.nodes[name]
        if node.gone:
            node.gone = False
            node.restart()
        super()._promote(name)
