"""Tests that the read commands are usable in a terminal with the data of a real application."""

import json
import re
from collections.abc import Callable, Iterator

import click
import pytest
from celery import Celery, chain, chord
from click.testing import CliRunner

from broker import tables
from broker.cli import cli
from broker.cli.output import RepeatableCommand
from broker.client import Client, TaskFilter
from tests.end_to_end.cli.archive_app import BROKEN, ERROR, NAMES, QUEUES, TREE_SIZE, tree_id
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path

pytestmark = pytest.mark.slow

Command = Callable[..., str]
FAILED, ROOT, IDLE = tree_id(BROKEN), tree_id(0), QUEUES[1]
STOPPED, WAITING, PART = tree_id(100), tree_id(101), tree_id(102)
ARGUMENTS = {
    "task show": [FAILED, ROOT, STOPPED, WAITING, PART],
    "task stages": [ROOT, PART],
    "task status": [FAILED, STOPPED, WAITING],
    "task list": ["", *(f"--state {state}" for state in ("failed", "queued", "scheduled"))],
    "worker show": ["w1@test"],
    "message show": [f"{IDLE} {{message}}"],
    **{f"queue {verb}": [IDLE] for verb in ("peek", "browse", "show", "history", "keys")},
}
WITHOUT_DATA = {"schedule show", "cluster check-stop", "user show", "lock show", "cache show"}
"""Commands about one object that the application does not have."""


def read_commands() -> Iterator[str]:
    for name, top in cli.commands.items():
        for verb, command in top.commands.items() if isinstance(top, click.Group) else [("", top)]:
            line = f"{name} {verb}".strip()
            if isinstance(command, RepeatableCommand) and name not in ("context", "top"):
                arguments = [] if line in WITHOUT_DATA else ARGUMENTS.get(line, [""])
                yield from (f"{line} {words}".strip() for words in arguments)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("archive")
    with (
        entry_points_installed(folder / "installed"),
        Cluster(folder / "cluster", nodes=1) as cluster,
    ):
        cluster.wait_settled()
        with (
            Worker(
                cluster.url,
                folder,
                pool="solo",
                queue=QUEUES[0],
                application="tests.end_to_end.cli.archive_app",
                environment=python_path(folder / "installed"),
            ),
            Celery(broker=cluster.url, backend=cluster.url, set_as_current=False) as app,
            Client(cluster.url) as client,
        ):
            app.conf.task_default_queue = QUEUES[0]
            send_tasks(app)
            runs = TREE_SIZE + len(NAMES) + 2
            eventually(lambda: len(list(client.tasks.runs(TaskFilter()))) >= runs, 60, "the runs")
            yield cluster.url


def send_tasks(app: Celery) -> None:
    def call(number: int, **options: object) -> object:
        return app.signature(NAMES[number], immutable=True, **options)

    app.send_task(NAMES[9], queue=IDLE, task_id=WAITING)
    for name, queue in zip(NAMES, QUEUES[1:], strict=False):
        app.send_task(name, queue=queue, headers={"x-key": "tenant-of-the-archive"})
        app.send_task(name, queue=queue, countdown=3600)
    for number, name in enumerate(NAMES):
        app.send_task(name, kwargs={"fails": number % 10 == 0})
    chain(call(3, kwargs={"fails": True}, task_id=STOPPED), call(6), call(9)).delay()
    chord([call(3, task_id=PART), call(6, queue=IDLE)], call(9), app=app).delay()
    app.send_task(NAMES[0], (0,), task_id=ROOT)


@pytest.fixture
def command(url: str, monkeypatch: pytest.MonkeyPatch) -> Command:
    """Return a function that runs a command for a terminal of some width, or else for a pipe."""
    with Client(url) as client:
        message = client.find_tasks([WAITING])[WAITING][0].id

    def run(line: str, width: int | None = None) -> str:
        monkeypatch.setattr(tables, "terminal_width", lambda: width)
        done = CliRunner().invoke(cli, [*line.format(message=message).split(), "--url", url])
        assert done.exit_code in (0, 1) and isinstance(done.exception, SystemExit | None), done
        return done.output

    return run


def table_lines(output: str) -> Iterator[str]:
    """Yield the lines that follow a table's header and have several cells."""
    for paragraph in output.split("\n\n"):
        if header := re.search(r"^ *[A-Z][A-Z0-9()%/s ]*  [A-Z0-9()%/s ]+$", paragraph, re.M):
            yield from (x for x in paragraph[header.start() :].splitlines() if "  " in x.strip())


@pytest.mark.parametrize("width", [80, 120])
def test_tables_of_read_commands_fit_and_keep_identifiers(command: Command, width: int) -> None:
    lines = {each: list(table_lines(command(each, width))) for each in read_commands()}
    assert sum(map(bool, lines.values())) > 25
    for each, rows in lines.items():
        assert [row for row in rows if len(row) > width] == [], each
        cut = (word for row in rows for word in re.findall(r"(?:^|  )(\S+)…", row))
        assert not [word for word in cut if re.match(r"\w{8}-|documents_|task_file", word)], each


def test_task_list_shows_unambiguous_name_error_and_id_at_80_columns(command: Command) -> None:
    shown = command("task list --state failed", 80)
    runs = json.loads(command("task list --state failed --json", 80))["tasks"]
    names = re.findall(r"^\S+ +(\S*task_file\S+)", shown, re.M)
    assert len(names) == len(runs) == shown.count("ConnectionError: could not") == 17
    assert "task_file_page_content_extract_15" in names and "archive.apps" not in shown
    for name, run in zip(names, runs, strict=True):
        assert {each["task"] for each in runs if each["task"].endswith(f".{name}")} == {run["task"]}
        assert run["task_id"] in shown and ERROR in run["message"]


def test_failures_have_two_header_lines_and_whole_causes(command: Command) -> None:
    table = command("task failures", 80).partition("\n\n")[0].splitlines()
    assert " ".join(table[:2]).split() == ["RUNS", "TASK", "CAUSE", "RETRIES", "EXAMPLE"]
    assert max(map(len, table)) <= 80 and "…" not in "".join(table)


@pytest.mark.parametrize("id", [ROOT, PART, STOPPED])
def test_stages_fit_with_one_line_per_row(command: Command, id: str) -> None:
    shown = command(f"task stages {id}", 80)
    assert max(map(len, shown.splitlines())) <= 80
    assert re.search(r"^(STAGE .*)?TASK +STATE", shown, re.M)


@pytest.mark.parametrize("selection", [STOPPED, f"--workflow {STOPPED}"])
def test_retry_has_short_names_only_on_a_terminal(command: Command, selection: str) -> None:
    line = f"task retry {selection} --dry-run"
    shown = command(line, 80)
    steps = ", ".join(NAMES[at].rpartition(".")[2] for at in (6, 9))
    assert f"steps that follow: {steps}\n" in shown and "archive.apps" not in shown
    assert f"steps that follow: {NAMES[6]}, {NAMES[9]}\n" in command(line)
    assert NAMES[6] in json.loads(command(f"{line} --json", 80))["effects"]["next_steps"]


def test_piped_table_is_complete(command: Command) -> None:
    header, row = command(f"task list --task-id {FAILED}").splitlines()[2:]
    assert header.endswith("KEY") and NAMES[BROKEN] in row
    assert f"{' '.join(ERROR.split())} The end." in row


def test_task_show_starts_with_its_task_and_folds_successful_branches(command: Command) -> None:
    shown = command(f"task show {FAILED}", 120)
    assert shown.endswith("\n")
    lines = shown.splitlines()
    assert [line.split()[:2] for line in lines[:6]] == [
        ["task", NAMES[BROKEN]],
        ["task", "id"],
        ["state", "failed"],
        ["error", "ConnectionError:"],
        [],
        ["Traceback", "(most"],
    ]
    at = next(number for number, line in enumerate(lines) if line.startswith("Workflow:"))
    assert lines[at + 1].startswith(f"task_file_page_content_extract_15 {FAILED}: ConnectionError")
    assert [re.findall(r"^( *\S.*?)  +(\w+)", line)[0] for line in lines[at + 5 :]] == [
        ("task_file_page_content_extract_0", "succeeded"),
        ("  task_file_index_0", "succeeded"),
        ("    task_file_index_1", "succeeded"),
        ("      parsing_2.jobs_0.task_file_process", "succeeded"),
        ("        task_file_page_content_extract_15 (this task)", "failed"),
        ("        + 2 tasks", "succeeded"),
        ("      + 8 tasks", "succeeded"),
        ("    + 19 tasks", "succeeded"),
        ("  + 26 tasks", "succeeded"),
    ]
