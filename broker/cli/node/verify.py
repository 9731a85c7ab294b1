"""The `raftmq node verify` command, which scans a stopped node's data for damaged records.

Exit codes: 0 if nothing is damaged, 1 if something is, 2 if the directory cannot currently be read.
"""

import sys
from pathlib import Path

import click
import msgspec

from broker.cli.node.data_directory import data_dir_option, directory_errors
from broker.cli.progress import ProgressLine
from broker.cli.terminal import echo, echo_json
from raftlog.store_errors import StoreCorrupt
lazy from raftlog.store.verify import Report, verify_directory

NEXT_STEPS = (
    "`raftmq node repair` can replace damaged entries and bodies with copies from the other "
    "nodes. Do not start this node until it is repaired, and never start it with an empty "
    "directory under its old name."
)


class DamageShown(msgspec.Struct, frozen=True):
    """A damaged record in JSON output. An empty `database` refers to the whole file."""

    wrong: str
    database: str = ""
    group: int | None = None
    number: int | None = None  #: entry index, message ID or chunk number
    checkpoint: int | None = None  #: index of the checkpoint that a chunk belongs to
    name: str | None = None  #: name of a node-level record


class ReportShown(msgspec.Struct, frozen=True):
    """The verification result in JSON output."""

    data_dir: str
    cluster: str | None
    node: str | None
    groups: list[int]
    records: int
    damages: list[DamageShown]
    text: list[str]  #: a human-readable line for each damaged record


@click.command("verify")
@data_dir_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def verify(data_dir: str, as_json: bool) -> None:
    """Check a stopped node's data for damaged records, without changing anything."""
    with directory_errors(), ProgressLine() as say:
        say(f"reading all records of {data_dir}")
        found = build_report(Path(data_dir))
    if as_json:
        echo_json(found, indent=2)
    else:
        echo(as_text(found))
    sys.exit(1 if found.damages else 0)


def build_report(path: Path) -> ReportShown:
    """Verify a data directory. Raise `StoreError` if it cannot currently be read."""
    try:
        report = verify_directory(path)
    except StoreCorrupt as error:
        text = str(error)
        return ReportShown(str(path), None, None, [], 0, [DamageShown(text)], [text])
    return report_as_json(path, report)


def report_as_json(path: Path, report: Report) -> ReportShown:
    """Convert a verification report into its JSON form."""
    owner = report.identity
    return ReportShown(
        str(path),
        owner.cluster if owner is not None else None,
        owner.node if owner is not None else None,
        report.groups,
        report.records,
        [DamageShown(wrong, *place) for place, wrong in report.damages],
        list(map(str, report.damages)),
    )


def as_text(found: ReportShown) -> str:
    """Format a summary, a line for each damaged record, and the recommended next step."""
    count = len(found.damages)
    of = f"{found.data_dir} (node {found.node or 'unknown'})"
    if not count:
        return f"{of}: {found.records} records, none of them damaged"
    lines = [f"{of}: {found.records} records, {count} damaged"]
    return "\n".join([*lines, *(f"  {line}" for line in found.text), NEXT_STEPS])
