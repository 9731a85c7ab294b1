"""Checks that a cluster's founding nodes agree on their settings before anything is stored.

Each founding node sends its proposed settings in a `JoinAsk` to every other node in
`--cluster-nodes`, and receives that node's proposal in a `JoinAnswer`. The responses determine what
it does next:

    if the other founders                            this node
    propose the same settings                        starts
    are not running                                  starts after a timeout
    have a majority for a different proposal         stops and reports the difference
    disagree, with no majority                       waits until the settings match
    already belong to a different cluster            requests to join it
    know another data directory of this node         requests to be rebuilt

A mismatch could not be fixed later, because the settings are stored permanently.
"""

from collections.abc import Mapping
from enum import Enum

from broker.core.cluster.members.identity import ClusterIdentity, JoinAnswer, JoinAsk
from broker.core.cluster.replica_moves import majority
from broker.errors import ConfigError


class NextStep(Enum):
    """The next step for a founding node."""

    WAIT = "wait"
    BEGIN = "begin"  #: start with this node's own settings
    JOIN = "join"  #: the cluster was already created without this data directory


class FounderAgreement:
    """Collects the other founders' proposals and decides how this node proceeds."""

    def __init__(
        self, node: str, own: ClusterIdentity, limits: Mapping[str, int] | None = None
    ) -> None:
        """Start with this node's proposal for the cluster, given by `own` and `limits`."""
        self._own, self._node, self._limits = own, node, limits or {}
        self._other_limits: dict[str, str] = {}  #: limit name -> description of the mismatch
        self._others = [name for name, _, _ in own.nodes if name != node]
        self._proposals: dict[str, ClusterIdentity | None] = {}
        """Each node's proposal, or None if its version doesn't send one."""
        self._is_known = self._is_replaying = False
        self._existing: tuple[str, ClusterIdentity] | None = None
        self._claimed: tuple[str, ClusterIdentity] | None = None
        """An existing cluster reported in a request rather than a response.

        The sender might not be the node of that name in `--cluster-nodes`, so a response from that
        node takes precedence.
        """

    def record_request(self, ask: JoinAsk) -> None:
        """Record the proposal in another founder's request."""
        if ask.node not in self._others or ask.founds is None:
            return
        if not ask.exists:
            self._proposals[ask.node] = ask.founds
            self._compare(ask.node, ask.limits)
        elif ask.founds.name == self._own.name:
            self._claimed = ask.node, ask.founds

    def record_response(self, node: str, answer: JoinAnswer) -> None:
        """Record another founder's response."""
        self._is_known |= answer.is_known
        if answer.is_replaying:
            self._is_replaying = True
        elif answer.charter is not None:
            self._existing = node, answer.charter
        elif answer.founds is not None and answer.exists:
            self._existing = node, answer.founds
        else:
            self._proposals[node] = answer.founds
            self._compare(node, answer.limits)
            if self._claimed is not None and self._claimed[0] == node:
                self._claimed = None

    def next_step(self, *, is_late: bool) -> NextStep:
        """Return whether this node should wait, create the cluster or join an existing one.

        `is_late` means that the other founders have had enough time to respond. Raise `ConfigError`
        if this node's settings conflict with those of the existing cluster or of most founders.
        """
        existing = self._existing or (self._claimed if is_late else None)
        if existing is not None:
            node, cluster = existing
            _check_existing_cluster(cluster, self._own, node)
            is_late_founder = cluster.cluster == self._own.cluster and not self._is_known
            return NextStep.BEGIN if is_late_founder else NextStep.JOIN
        if self._is_replaying:
            return NextStep.WAIT  # a cluster exists, and may know this node
        unlike = self._dissenters()
        for nodes in unlike.values():
            if len(nodes) >= majority(len(self._others) + 1):
                raise ConfigError(
                    f"{self._difference(nodes)}. This node has not stored any data yet"
                )
        alike = 1 + len(self._proposals) - sum(map(len, unlike.values()))
        is_decided = not unlike or alike >= majority(len(self._others) + 1)
        if is_decided and (is_late or len(self._proposals) == len(self._others)):
            return NextStep.BEGIN
        return NextStep.WAIT

    def founding_factor(self) -> int:
        """Return the replication factor that determines the first voters of each shard."""
        return (self._existing[1] if self._existing else self._own).replication_factor

    def differences(self) -> str:
        """Describe how the other founders' settings differ, or return "" if they match."""
        return "; ".join(
            (*map(self._difference, self._dissenters().values()), *self._other_limits.values())
        )

    def _compare(self, node: str, limits: Mapping[str, int]) -> None:
        """Record which of `node`'s limits differ from this node's.

        A mismatch is not fatal, because limits can be changed later.
        """
        for name, own in self._limits.items():
            if limits.get(name, own) != own:
                self._other_limits[name] = (
                    f"--{name.replace('_', '-')} is {own} on {self._node} but {limits[name]} on "
                    f"{node}: the cluster will start with one of these values; run `raftmq "
                    "cluster limits` to change the limit afterward"
                )

    def _dissenters(self) -> dict[tuple[object, ...], list[str]]:
        """Return the nodes whose proposals differ from this node's, grouped by proposal."""
        unlike: dict[tuple[object, ...], list[str]] = {}
        own = tuple(_shared_options(self._own).values())
        for node, said in sorted(self._proposals.items()):
            if said is not None and (theirs := tuple(_shared_options(said).values())) != own:
                unlike.setdefault(theirs, []).append(node)
        return unlike

    def _difference(self, nodes: list[str]) -> str:
        said = self._proposals[nodes[0]]
        assert said is not None
        own, theirs = _shared_options(self._own), _shared_options(said)
        option = next(name for name in own if own[name] != theirs[name])
        return (
            f"{option} is {own[option]} on {self._node} but {theirs[option]} on "
            f"{' and '.join(nodes)}: use the same value on all founding nodes"
        )


def _shared_options(cluster: ClusterIdentity) -> dict[str, object]:
    """Return the settings that all founders must share, keyed by command-line option."""
    options = {
        f"--{name.replace('_', '-')}": value for name, value in cluster.fixed_settings().items()
    }
    return {**options, "--cluster-nodes": ",".join(sorted(name for name, _, _ in cluster.nodes))}


def _check_existing_cluster(cluster: ClusterIdentity, own: ClusterIdentity, node: str) -> None:
    try:
        cluster.check_given(own.fixed_settings())
    except ConfigError as error:
        raise ConfigError(f"{error}. Node {node} already belongs to this cluster") from error
