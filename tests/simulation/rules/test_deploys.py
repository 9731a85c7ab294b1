"""Runs the `rules` level while two applications change queues that have a backlog or policies."""

from itertools import product

import pytest

from broker.core.metadata.machine import MetadataMachine
from broker.protocol import ApplyArguments
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import Batch, Configure, Enqueue, Move, Transferred, Wake
from tests.simulation.rules.roles import role_of
from tests.simulation.rules.scenario import KEEPERS, RulesChecker, RulesScenario
from tests.simulation.rules.shard_model import RulesShardModel
from tests.simulation.violation import Violation
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

RELEASES = [
    {},
    {"x-max-length": 0},
    {"x-max-length": 1, "x-message-ttl": 3000},
    {"x-max-length": 3, "x-overflow": "reject-publish"},
    {"x-max-length": 50},
]


class DeploysShardModel(RulesShardModel):
    lowered = 0

    def _apply_entry(self, index: int, batch: Batch) -> None:
        view, commands = self.machine[QueueMachine].view, batch.commands()
        changes = [
            (each, view.settings(each.queue)[0].length_max)
            for each in commands
            if isinstance(each, Configure) and each.bounds.before != each.bounds.after
        ]
        super()._apply_entry(index, batch)
        if any(isinstance(each, Enqueue | Move | Transferred | Wake) for each in commands):
            return
        for command, former in changes:
            queue, limit = view.queue(command.queue), command.settings.length_max
            is_lower = limit is not None and (former is None or limit < former)
            is_policy = limit != command.bounds.after.get("x-max-length")
            if is_lower and not is_policy and queue.settings == command.settings:
                self.lowered += 1
                if queue.ready + queue.scheduled + len(queue.checked_out) > limit:
                    raise Violation("a lower limit waits", f"{command} applied too early")


class DeploysChecker(RulesChecker):
    def _new_model(self, number, its):
        return DeploysShardModel(number, its, travels=self.travels)


class DeploysScenario(RulesScenario):
    def _new_checker(self):
        return DeploysChecker(self.nodes, self.history)

    def _start_clients(self):
        super()._start_clients()
        self._deploys = self.world.random_stream("deploys")
        self._queues = [name for name in self.roles if role_of(name) in ("eta", "policed")]
        self.world.after(1000.0, self._deploy)

    def _deploy(self):
        client = self.clients[KEEPERS[0]]
        if client.peace:
            return
        if client.may_publish and client.core.unanswered < 10:
            release = self._deploys.choice(["shop", "shop", "mail"]), self._deploys.choice(RELEASES)
            for queue in self._queues:
                client._request(lambda seq, queue=queue: ApplyArguments(seq, queue, *release))
            client._transmit()
        self.world.after(self._deploys.choice([5.0, 300.0, 1200.0]), self._deploy)

    def _pending_work(self):
        """Also wait until each replica has the settings that the topology asks for."""
        unrest = super()._pending_work()
        for node, name in product(self.nodes.values(), self._queues):
            shards = {} if node.engine is None else node.engine.shards
            topology = shards[0].machine[MetadataMachine].topology if shards else None
            record = topology and topology.queue_named("/", name)
            if record and (shard := shards.get(record.shard)):
                queue = shard.machine[QueueMachine].view.queue(record.id)
                if queue is None or queue.settings != topology.effective_settings(record).settings:
                    unrest.append(f"{node.name}: {record.name} lacks its settings")
        return unrest


@pytest.mark.parametrize("seeds", [range(1, 3), *long_cases([range(3, 40)])], ids=str)
def test_changed_arguments_drop_nothing_and_take_effect_under_faults(seeds):
    lowered = 0
    for seed in seeds:
        (scenario := DeploysScenario(seed, 12_000)).run()
        lowered += sum(book.lowered for book in scenario.checker.books.values())
    assert lowered
