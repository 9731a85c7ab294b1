"""The `raftmq node repair` command, which replaces damaged records with copies from peers.

The command verifies the data directory and requests a copy of each damaged record from one peer
after another. It accepts a copy only if the intact local data proves that the copy is correct (see
raftlog/store/repair.py). Finally, it verifies the directory again.

Exit codes: 0 if no damage remains, 1 if some does, 2 if a setting is invalid or the directory is
currently unusable. No data is ever discarded.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Protocol

import click

from broker.cli.node.data_directory import directory_errors
from broker.cli.node.verify import as_text, build_report, report_as_json
from broker.cli.settings.node_options import explicit_settings, make_config, node_options
from broker.cli.terminal import echo
from broker.config import Config
from broker.errors import ConfigError
from broker.wire.peers import EntryPart
from raftlog.messages import Entry
from raftlog.store_errors import RecordLocation, RepairRefused
lazy from broker.cli.node.repair_link import RepairLink
lazy from broker.server.joining import stored_owner
lazy from raftlog.store.repair import Repair, open_repair
lazy from raftlog.store.verify import verify_directory

REPLACE = (
    "The remaining damage cannot be repaired. Run `raftmq node rebuild` and start the node, which "
    "then copies all of its data from the other nodes."
)
PAGE = 100
"""Number of records fetched per request."""


class RepairSources(Protocol):
    """The peers from which copies of damaged records can be fetched."""

    @property
    def nodes(self) -> list[str]:
        """The names of the peers."""

    def fetch(
        self, node: str, group: int, incarnation: int, *, entries: list[int], bodies: list[int]
    ) -> EntryPart | None:
        """Fetch a peer's copies of entries and bodies, or return None if it does not respond."""


@click.command("repair")
@node_options
def repair(**settings: Any) -> None:
    """Repair a stopped node's data directory with copies from the other nodes.

    The command accepts the same options as `raftmq node`, and listens on the node's peer port.
    """
    config = make_config(explicit_settings(settings))
    with directory_errors():
        code = repair_node(config, echo)
    sys.exit(code)


def repair_node(config: Config, say: Callable[[str], None]) -> int:
    """Repair a data directory and return the exit code. `say` receives a line for each step."""
    path = Path(config.data_dir)
    report = verify_directory(path)
    say(as_text(report_as_json(path, report)).splitlines()[0])
    if not report.damages:
        return 0
    stored = stored_owner(path)
    incarnation = stored.charter.incarnation if stored and stored.charter else 0
    with open_repair(path) as opened:
        owner = opened.identity
        if owner.node != config.node_id:
            raise ConfigError(
                f"{path} belongs to node {owner.node!r}, but --node-id is {config.node_id!r}: "
                "correct it, or set another --data-dir"
            )
        cluster = bytes.fromhex(owner.cluster)
        with RepairLink(
            config, cluster=cluster, disk=opened.disk_id, incarnation=incarnation
        ) as link:
            repair_records(opened, link, [damage.place for damage in report.damages], say)
    found = build_report(path)
    say(as_text(found) if not found.damages else f"{as_text(found)}\n{REPLACE}")
    return 1 if found.damages else 0


def repair_records(
    opened: Repair,
    sources: RepairSources,
    places: Iterable[RecordLocation],
    say: Callable[[str], None],
) -> None:
    """Repair the damaged records where possible, and report the outcome for each."""
    healing = NodeRepair(opened, sources, say)
    entries: dict[int, list[int]] = {}
    places = list(places)
    lost = {place.group for place in places if place.database == "state"}
    for place in places:
        if place.group in lost and place.database != "state":
            say(
                f"{place}: not repaired: a copy cannot be checked because the state of the group "
                "is damaged too"
            )
            continue
        if place.group is not None and place.number is not None:
            if place.database == "log":
                entries.setdefault(place.group, []).append(place.number)
                continue
            if place.database == "messages":
                healing.repair_body(place.group, place.number)
                continue
        say(f"{place}: not repaired: this record cannot be copied from another node")
    for group, indices in entries.items():
        for run in consecutive_ranges(sorted(indices)):
            healing.repair_entries(group, run)


def consecutive_ranges(indices: list[int]) -> Iterator[list[int]]:
    """Group consecutive indexes, because adjacent damaged entries can only be verified together."""
    run: list[int] = []
    for index in indices:
        if run and index != run[-1] + 1:
            yield run
            run = []
        run.append(index)
    if run:
        yield run


class NodeRepair:
    """Repairs the damaged records in one data directory."""

    def __init__(self, opened: Repair, sources: RepairSources, say: Callable[[str], None]) -> None:
        self._opened, self._sources, self._say = opened, sources, say
        self._away: set[str] = set()

    def repair_entries(self, group: int, indices: list[int]) -> None:
        """Repair a range of consecutive log entries."""
        what = (
            f"entry {indices[0]}" if len(indices) == 1 else f"entries {indices[0]} to {indices[-1]}"
        )
        copies: dict[int, Entry] = {}
        why = "no other node has a complete copy"
        for node in self._sources.nodes:
            self._fetch(node, group, indices, copies)
            if len(copies) < len(indices):
                continue
            try:
                self._opened.repair_entries(group, [copies[index] for index in indices])
            except RepairRefused as error:
                why = str(error)
                copies.clear()  # another peer's log may differ
                continue
            self._say(f"{what} of group {group}: repaired with a copy from node {node}")
            return
        self._say(f"{what} of group {group}: not repaired: {why}{self._unreachable_note()}")

    def repair_body(self, group: int, id: int) -> None:
        """Repair a message body."""
        why = "no other node has it"
        for node in self._sources.nodes:
            part = self._ask(node, group, [], [id])
            for _, data in part.bodies if part is not None else []:
                try:
                    self._opened.repair_body(group, id, data)
                except RepairRefused as error:
                    why = str(error)
                    continue
                self._say(f"body {id} of group {group}: repaired with a copy from node {node}")
                return
        self._say(f"body {id} of group {group}: not repaired: {why}{self._unreachable_note()}")

    def _fetch(self, node: str, group: int, indices: list[int], copies: dict[int, Entry]) -> None:
        """Ask a peer for the entries that are not yet in `copies`, and add those that it sends."""
        wanted = [index for index in indices if index not in copies]
        while wanted:
            part = self._ask(node, group, wanted[:PAGE], [])
            if part is None or not part.entries:
                return
            copies |= {entry.index: entry for entry in part.entries}
            last = part.entries[-1].index
            wanted = [index for index in wanted if index > last]

    def _ask(
        self, node: str, group: int, entries: list[int], bodies: list[int]
    ) -> EntryPart | None:
        if node in self._away:
            return None
        incarnation = self._opened.incarnation(group)
        part = self._sources.fetch(node, group, incarnation, entries=entries, bodies=bodies)
        if part is None:
            self._away.add(node)
            self._say(f"node {node} is not responding")
        return part

    def _unreachable_note(self) -> str:
        if not self._away:
            return ""
        return (
            f" (these nodes did not respond: {', '.join(sorted(self._away))}; run this command "
            "again when they are running)"
        )
